//! Devices that a site declares for its nodes, such as FPGAs and capture cards. The agent counts them, tells each job
//! in a variable which ones it has, and keeps it from the others.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::str::FromStr;

use proto::devices::numbers;
use proto::v1::{DesiredLease, DeviceGroup};

use crate::ipc::record::DeniedDevices;

/// Stands for a device's number.
const INDEX_PLACEHOLDER: &str = "{n}";
/// Most devices of one type.
const MAX_DEVICES_PER_TYPE: u32 = u64::BITS;

/// Devices of one type, as they are written: `type=fpga,count=2,file=/dev/xdma{n},variable=FPGAS,linked=0-1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceDeclaration {
    of: String,
    count: u32,
    /// The path templates of each device's files.
    files: Vec<String>,
    /// The variable that lists a job's devices; empty = none.
    variable: String,
    value: String,
    /// Groups of linked devices, with a bit for each number. They may name devices of other declarations of the type.
    linked: Vec<u64>,
}

/// Parses a link group: numbers and ranges, joined by `+`.
fn group(text: &str) -> Result<u64, String> {
    let span = |span: &str| {
        let number = |text: &str| text.trim().parse::<u32>().ok().filter(|number| *number < MAX_DEVICES_PER_TYPE);
        let (first, last) = span.split_once('-').unwrap_or((span, span));
        let (first, last) = (number(first)?, number(last)?);
        (first <= last).then(|| (first..=last).fold(0u64, |bits, number| bits | 1 << number))
    };
    let bits = text.split('+').try_fold(0, |bits, word| Some(bits | span(word)?));
    bits.filter(|bits| bits.count_ones() > 1).ok_or_else(|| {
        let examples = "0-3 or 0+2; in a file [[0, 1], [2, 3]]";
        format!("linked is {text:?}, must be a group of two or more numbers below {MAX_DEVICES_PER_TYPE}, such as {examples}")
    })
}

/// Validates the link groups across all declarations.
pub fn check_links(declared: &[DeviceDeclaration]) -> Result<(), String> {
    let mut taken: BTreeMap<&str, u64> = BTreeMap::new();
    for DeviceDeclaration { of, linked, .. } in declared {
        let count = declared.iter().filter(|other| other.of == *of).map(|other| other.count).sum::<u32>();
        let taken = taken.entry(of).or_default();
        for group in linked {
            if let Some(number) = numbers(*group).find(|number| *number >= count) {
                return Err(format!("linked names {of} {number}, but their numbers go from 0 to {}", count - 1));
            }
            if let Some(number) = numbers(*taken & group).next() {
                return Err(format!("linked has {of} {number} in two groups; a device can be in one"));
            }
            *taken |= group;
        }
    }
    Ok(())
}

impl FromStr for DeviceDeclaration {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (of, variable, value) = (String::new(), String::new(), INDEX_PLACEHOLDER.to_owned());
        let mut declared = Self { of, count: 1, files: Vec::new(), variable, value, linked: Vec::new() };
        for word in text.split(',') {
            let (key, value) = word.split_once('=').ok_or_else(|| format!("{word:?} is not KEY=VALUE"))?;
            match key {
                "type" => value.clone_into(&mut declared.of),
                "count" => {
                    let count = value.parse::<u32>().ok().filter(|count| (1..=MAX_DEVICES_PER_TYPE).contains(count));
                    declared.count =
                        count.ok_or_else(|| format!("count is {value:?}, must be 1 to {MAX_DEVICES_PER_TYPE}"))?;
                }
                "file" if value.starts_with('/') => declared.files.push(value.to_owned()),
                "file" => return Err(format!("file is {value:?}, must begin with /")),
                "variable" if value.contains('=') => return Err(format!("{value:?} is not a valid variable name")),
                "variable" => value.clone_into(&mut declared.variable),
                "value" => value.clone_into(&mut declared.value),
                "linked" => declared.linked.push(group(value)?),
                _ => return Err(format!("unknown key {key:?}; expected type, count, file, variable, value or linked")),
            }
        }
        let is_known = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
        if !(1..=64).contains(&declared.of.len()) || !declared.of.bytes().all(is_known) {
            return Err(format!("type is {:?}, must be 1 to 64 of a-z 0-9 . _ -", declared.of));
        }
        Ok(declared)
    }
}

/// A device that is there.
#[derive(Clone, Debug)]
struct Device {
    of: String,
    /// The index among devices of the same type.
    number: u32,
    files: Vec<String>,
    variable: String,
    value: String,
    /// Its group as it is declared; 0 = it is in none.
    group: u64,
}

impl Device {
    fn is_of(&self, lease: &DesiredLease) -> bool {
        lease.devices.get(&self.of).is_some_and(|bits| bits >> self.number & 1 == 1)
    }

    /// Major and minor numbers of its device files.
    fn nodes(&self) -> impl Iterator<Item = (u32, u32)> {
        let metas = self.files.iter().filter_map(|file| fs::metadata(file).ok());
        let nodes = metas.filter(|meta| meta.file_type().is_char_device()).map(|meta| meta.rdev());
        nodes.map(|node| (rustix::fs::major(node), rustix::fs::minor(node)))
    }
}

/// The declared devices of this node.
#[derive(Clone, Debug, Default)]
pub struct Devices(Vec<Device>);

impl Devices {
    /// Also returns a note for each device that is left out, since it lacks a file.
    pub fn find(declared: &[DeviceDeclaration]) -> (Self, Vec<String>) {
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        let (mut found, mut notes) = (Vec::new(), Vec::new());
        for DeviceDeclaration { of, count, files, variable, value, .. } in declared {
            let groups = declared.iter().filter(|other| other.of == *of).flat_map(|other| &other.linked);
            let next = counts.entry(of).or_default();
            let first = std::mem::replace(next, next.saturating_add(*count));
            for number in first..*next {
                let named = |text: &String| text.replace(INDEX_PLACEHOLDER, &number.to_string());
                let files: Vec<String> = files.iter().map(named).collect();
                let missing = files.iter().find(|file| !Path::new(file).exists());
                let why = match missing {
                    _ if number >= MAX_DEVICES_PER_TYPE => format!("a machine has at most {MAX_DEVICES_PER_TYPE}"),
                    Some(file) => format!("there is no {file}"),
                    None => {
                        let (variable, value) = (variable.clone(), named(value));
                        let group = groups.clone().find(|group| **group >> number & 1 == 1).copied().unwrap_or(0);
                        found.push(Device { of: of.clone(), number, files, variable, value, group });
                        continue;
                    }
                };
                notes.push(format!("{of} {number} is not offered to jobs: {why}"));
            }
        }
        (Self(found), notes)
    }

    /// The devices in the registration's format.
    pub fn facts(&self) -> HashMap<String, u64> {
        let mut facts = HashMap::new();
        for device in &self.0 {
            *facts.entry(device.of.clone()).or_default() |= 1u64 << device.number;
        }
        facts
    }

    /// The groups of which two or more devices are there.
    pub fn linked(&self) -> Vec<DeviceGroup> {
        let mut groups: BTreeMap<(&str, u64), u64> = BTreeMap::new();
        for device in self.0.iter().filter(|device| device.group != 0) {
            *groups.entry((&device.of, device.group)).or_default() |= 1u64 << device.number;
        }
        let groups = groups.into_iter().filter(|(_, devices)| devices.count_ones() > 1);
        groups.map(|((of, _), devices)| DeviceGroup { device_type: of.to_owned(), devices }).collect()
    }

    /// Why the lease can't start: it has a device that is not there.
    pub fn missing(&self, lease: &DesiredLease) -> Option<String> {
        lease.devices.iter().find_map(|(of, bits)| {
            let is_there = |number: u32| self.0.iter().any(|device| device.of == *of && device.number == number);
            let number = numbers(*bits).find(|number| !is_there(*number))?;
            Some(format!("{of} {number} has disappeared"))
        })
    }

    /// The variables of a job. One without such a device finds them empty.
    pub fn variables(&self, lease: &DesiredLease) -> Vec<(String, String)> {
        let mut variables: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for device in self.0.iter().filter(|device| !device.variable.is_empty()) {
            let values = variables.entry(&device.variable).or_default();
            values.extend(device.is_of(lease).then_some(device.value.as_str()));
        }
        variables.into_iter().map(|(name, values)| (name.to_owned(), values.join(","))).collect()
    }

    /// The device files that a job may not open: those of other jobs' devices.
    pub fn denied_files(&self, lease: &DesiredLease) -> Vec<DeniedDevices> {
        let (own, others): (Vec<&Device>, Vec<&Device>) = self.0.iter().partition(|device| device.is_of(lease));
        let open: BTreeSet<(u32, u32)> = own.into_iter().flat_map(Device::nodes).collect();
        let mut closed: BTreeMap<u32, BTreeSet<u32>> = BTreeMap::new();
        for (major, minor) in others.into_iter().flat_map(Device::nodes).filter(|node| !open.contains(node)) {
            closed.entry(major).or_default().insert(minor);
        }
        let closed = closed.into_iter();
        closed.map(|(major, minors)| DeniedDevices::only(major, minors.into_iter().collect(), Vec::new())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(devices: &[(&str, u64)]) -> DesiredLease {
        let devices = devices.iter().map(|(of, bits)| ((*of).to_owned(), *bits)).collect();
        DesiredLease { devices, ..Default::default() }
    }

    fn variables(devices: &Devices, given: &[(&str, u64)]) -> Vec<String> {
        devices.variables(&lease(given)).into_iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    #[test]
    fn a_jobs_devices_are_listed_in_the_declared_variable() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().display();
        for file in ["x0", "x1", "x3", "card"] {
            fs::write(dir.path().join(file), "").unwrap();
        }
        let declared = [
            format!("type=fpga,count=3,file={at}/x{{n}},variable=FPGAS"),
            format!("type=fpga,file={at}/x{{n}},variable=FPGAS,value=last:{{n}}"),
            format!("type=capture,file={at}/card"),
        ];
        let declared: Vec<DeviceDeclaration> = declared.iter().map(|text| text.parse().unwrap()).collect();
        let (devices, notes) = Devices::find(&declared);
        assert_eq!(notes, [format!("fpga 2 is not offered to jobs: there is no {at}/x2")]);
        assert_eq!(devices.facts(), HashMap::from([("fpga".to_owned(), 0b1011), ("capture".to_owned(), 1)]));
        assert_eq!(variables(&devices, &[("fpga", 0b1010)]), ["FPGAS=1,last:3"]);
        assert_eq!(variables(&devices, &[]), ["FPGAS="]);
        assert_eq!(devices.missing(&lease(&[("fpga", 0b1011), ("capture", 1)])), None);
        assert_eq!(devices.missing(&lease(&[("fpga", 0b100)])).as_deref(), Some("fpga 2 has disappeared"));
        assert!(devices.denied_files(&lease(&[])).is_empty(), "plain files are no devices");
    }

    #[test]
    fn unassigned_device_files_are_denied_unless_shared_with_an_assigned_device() {
        let declared = ["type=a,file=/dev/null,file=/dev/zero", "type=b,file=/dev/null,file=/dev/full"];
        let declared: Vec<DeviceDeclaration> = declared.iter().map(|text| text.parse().unwrap()).collect();
        let (devices, _) = Devices::find(&declared);
        let closed = |given: &[(&str, u64)]| -> Vec<(u32, Vec<u32>)> {
            devices.denied_files(&lease(given)).into_iter().map(|closed| (closed.major, closed.known)).collect()
        };
        assert_eq!(closed(&[("a", 1)]), [(1, vec![7])]);
        assert_eq!(closed(&[]), [(1, vec![3, 5, 7])]);
        assert!(closed(&[("a", 1), ("b", 1)]).is_empty());
    }

    fn parsed(texts: &[&str]) -> Vec<DeviceDeclaration> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn a_link_group_contains_only_devices_that_exist() {
        let declared = parsed(&[
            "type=a,count=4,linked=0+2,linked=3-4",
            "type=a,count=2,file=/no/such/file",
            "type=a,count=2,linked=1+5-7",
            "type=b,count=2",
        ]);
        assert_eq!(check_links(&declared), Ok(()));
        let group = |devices| DeviceGroup { device_type: "a".into(), devices };
        assert_eq!(Devices::find(&declared).0.linked(), [group(0b101), group(0b1100_0010)]);
    }

    #[test]
    fn invalid_link_groups_are_rejected() {
        for wrong in ["", "1", "1+1", "3-1", "0-64", "0+", "0-1-2", "all"] {
            let why = format!("type=a,count=4,linked={wrong}").parse::<DeviceDeclaration>().unwrap_err();
            assert!(why.starts_with(&format!("linked is {wrong:?}, must be a group")), "{why}");
        }
        let why = |texts: &[&str]| check_links(&parsed(texts)).unwrap_err();
        let beyond = why(&["type=a,count=2,linked=1-2", "type=b,count=4"]);
        assert_eq!(beyond, "linked names a 2, but their numbers go from 0 to 1");
        let twice = why(&["type=a,count=2,linked=0-1", "type=a,linked=1-2"]);
        assert_eq!(twice, "linked has a 1 in two groups; a device can be in one");
    }

    #[test]
    fn an_invalid_device_declaration_is_rejected() {
        for (text, why) in [
            ("fpga", "\"fpga\" is not KEY=VALUE"),
            ("type=FPGA", "type is \"FPGA\", must be 1 to 64 of a-z 0-9 . _ -"),
            ("count=2", "type is \"\", must be 1 to 64 of a-z 0-9 . _ -"),
            ("type=fpga,count=0", "count is \"0\", must be 1 to 64"),
            ("type=fpga,file=xdma", "file is \"xdma\", must begin with /"),
            ("type=fpga,path=/dev/x", "unknown key \"path\"; expected type, count, file, variable, value or linked"),
        ] {
            assert_eq!(text.parse::<DeviceDeclaration>(), Err(why.to_owned()));
        }
    }
}
