//! The facts of a matrix, in the shapes that `ares topology -o json` prints.

use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use super::affinity::Affinity;
use super::cell::Class;
use super::header::{Header, is_gpu, numbered};
use super::legend::Names;
use super::rows::{self, Row};
use crate::discovery::cpulist::CpuList;

/// NVLinks of the largest GPU. An island whose members would need more links than this goes through a switch.
const MAX_LINKS_PER_GPU: u32 = 18;

/// A JSON object whose keys keep the order of the matrix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderedMap<V>(pub Vec<(String, V)>);

impl<V> OrderedMap<V> {
    pub fn get(&self, key: &str) -> Option<&V> {
        self.0.iter().find(|(known, _)| known == key).map(|(_, value)| value)
    }
}

impl<V: Serialize> Serialize for OrderedMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (key, value) in &self.0 {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

/// A column that is not a GPU. `device`: its name in the NIC legend, or the column's own name if that is a device name;
/// `None` = a `NICn` without a legend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NicColumn {
    pub column: String,
    pub device: Option<String>,
}

impl NicColumn {
    /// The key of this NIC in the facts.
    pub fn name(&self) -> &str {
        self.device.as_deref().unwrap_or(&self.column)
    }
}

/// The best class that a GPU has to any NIC, and every NIC with that class.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Nearest {
    pub class: Class,
    pub nics: Vec<String>,
}

/// The facts of one matrix. GPUs are ordered by number, and indexes refer to that order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Facts {
    pub gpus: usize,
    pub nics: Vec<NicColumn>,
    /// All device columns, in the printed order.
    pub column_order: Vec<String>,
    /// Columns whose row is missing. Their classes come from the other rows; a pair of two such columns is `null`.
    pub rows_missing: Vec<String>,
    pub gpu_classes: Vec<Vec<Option<Class>>>,
    pub gpu_nic_classes: OrderedMap<OrderedMap<Option<Class>>>,
    pub nearest_nic: OrderedMap<Nearest>,
    /// First index, second (greater) index, links.
    pub nvlink_pairs: Vec<(usize, usize, u32)>,
    /// Groups of GPUs that the pairs above connect.
    pub nvlink_islands: Vec<Vec<usize>>,
    /// In some island every pair has the same number of links, and without a switch each GPU would need more links than
    /// a GPU has.
    pub nvswitch: bool,
    /// The printed text. Empty = the column exists but is empty; `null` = no such column, or `N/A`.
    pub cpu_affinity: OrderedMap<Option<String>>,
    pub cpu_affinity_count: OrderedMap<usize>,
    /// Like `cpu_affinity`; may be a range.
    pub numa_affinity: OrderedMap<Option<String>>,
    /// Node ids, not indexes.
    pub numa_nodes: Vec<u32>,
    /// GPUs that share a NUMA node. Without that column, GPUs with the same CPU list. If that is missing too, or is the
    /// same for GPUs that are SYS apart, then GPUs that are not SYS apart.
    pub locality_domains: Vec<Vec<String>>,
}

impl Facts {
    /// The names of the GPUs, by index.
    pub fn gpu_names(&self) -> impl Iterator<Item = &str> {
        self.cpu_affinity.0.iter().map(|(name, _)| name.as_str())
    }
}

/// Gathers the facts of a header, its rows and its legend.
pub(super) fn collect(header: &Header, rows: &[Row<'_>], names: &Names) -> Facts {
    let table = Table { header, rows };
    let gpus = table.gpus();
    let nics = nic_columns(header, names);
    let gpu_classes: Vec<Vec<Option<Class>>> =
        gpus.iter().map(|a| gpus.iter().map(|b| table.class(*a, *b)).collect()).collect();
    let gpu_nic_classes = table.nic_classes(&gpus, &nics);
    let nvlink_pairs = nvlink_pairs(&gpu_classes);
    let islands = components(gpus.len(), |a, b| links(&gpu_classes, a, b) > 0);
    let nvlink_islands: Vec<Vec<usize>> = islands.into_iter().filter(|island| island.len() > 1).collect();
    let cpu: Vec<Option<String>> = gpus.iter().map(|gpu| table.affinity(*gpu, |affinity| &affinity.cpu)).collect();
    let numa: Vec<Option<String>> = gpus.iter().map(|gpu| table.affinity(*gpu, |affinity| &affinity.numa)).collect();
    let name = |index: usize| header.devices[gpus[index]].clone();
    let keyed =
        |values: &[Option<String>]| OrderedMap(values.iter().enumerate().map(|(i, v)| (name(i), v.clone())).collect());
    let domains = domains(&gpu_classes, &sets(&numa), &sets(&cpu));

    Facts {
        gpus: gpus.len(),
        column_order: header.devices.clone(),
        rows_missing: rows::missing(rows, header).map(str::to_owned).collect(),
        nearest_nic: nearest(&gpu_nic_classes),
        nvswitch: nvlink_islands.iter().any(|island| is_switched(island, &gpu_classes)),
        cpu_affinity: keyed(&cpu),
        cpu_affinity_count: OrderedMap(sets(&cpu).iter().enumerate().map(|(i, set)| (name(i), set.count())).collect()),
        numa_affinity: keyed(&numa),
        numa_nodes: sets(&numa).iter().fold(CpuList::default(), |all, set| all.union(set)).ids().collect(),
        locality_domains: domains.into_iter().map(|domain| domain.into_iter().map(name).collect()).collect(),
        nics,
        gpu_classes,
        gpu_nic_classes,
        nvlink_pairs,
        nvlink_islands,
    }
}

/// Looks up header and rows by device.
struct Table<'a> {
    header: &'a Header,
    rows: &'a [Row<'a>],
}

impl Table<'_> {
    /// Device indexes of the GPUs, ordered by GPU number.
    fn gpus(&self) -> Vec<usize> {
        let devices = &self.header.devices;
        let mut gpus: Vec<usize> = (0..devices.len()).filter(|device| is_gpu(&devices[*device])).collect();
        gpus.sort_by_key(|device| numbered(&devices[*device], "GPU"));
        gpus
    }

    fn row(&self, device: usize) -> Option<&Row<'_>> {
        self.rows.iter().find(|row| row.device == device)
    }

    /// The class of a pair, from either row: both were checked to agree.
    fn class(&self, a: usize, b: usize) -> Option<Class> {
        if a == b {
            return Some(Class::Own);
        }
        let cell = |from: usize, to: usize| self.row(from).map(|row| row.cells[to].0);
        cell(a, b).or_else(|| cell(b, a))
    }

    fn affinity(&self, device: usize, of: impl Fn(&Affinity) -> &Option<String>) -> Option<String> {
        self.row(device).and_then(|row| of(&row.affinity).clone())
    }

    fn nic_classes(&self, gpus: &[usize], nics: &[NicColumn]) -> OrderedMap<OrderedMap<Option<Class>>> {
        if nics.is_empty() {
            return OrderedMap(Vec::new());
        }
        let devices = &self.header.devices;
        let column = |nic: &NicColumn| devices.iter().position(|device| *device == nic.column);
        let of_gpu = |gpu: usize| {
            let class = |nic: &NicColumn| column(nic).and_then(|nic| self.class(gpu, nic));
            OrderedMap(nics.iter().map(|nic| (nic.name().to_owned(), class(nic))).collect())
        };
        OrderedMap(gpus.iter().map(|gpu| (devices[*gpu].clone(), of_gpu(*gpu))).collect())
    }
}

fn nic_columns(header: &Header, names: &Names) -> Vec<NicColumn> {
    let nics = header.devices.iter().filter(|device| !is_gpu(device));
    let device = |column: &String| match numbered(column, "NIC") {
        Some(_) => names.iter().find(|(known, _)| known == column).map(|(_, device)| device.clone()),
        None => Some(column.clone()),
    };
    nics.map(|column| NicColumn { column: column.clone(), device: device(column) }).collect()
}

fn nearest(classes: &OrderedMap<OrderedMap<Option<Class>>>) -> OrderedMap<Nearest> {
    let of_gpu = |nics: &OrderedMap<Option<Class>>| {
        let class = nics.0.iter().filter_map(|(_, class)| *class).min_by_key(|class| distance(*class))?;
        let near = nics.0.iter().filter(|(_, other)| *other == Some(class)).map(|(name, _)| name.clone());
        Some(Nearest { class, nics: near.collect() })
    };
    OrderedMap(classes.0.iter().filter_map(|(gpu, nics)| Some((gpu.clone(), of_gpu(nics)?))).collect())
}

fn distance(class: Class) -> u32 {
    match class {
        Class::Own => 0,
        Class::NvLink(_) => 1,
        Class::Pix => 2,
        Class::Pxb => 3,
        Class::Phb => 4,
        Class::Node => 5,
        Class::Sys => 6,
    }
}

fn links(classes: &[Vec<Option<Class>>], a: usize, b: usize) -> u32 {
    match classes[a][b] {
        Some(Class::NvLink(links)) => links,
        _ => 0,
    }
}

fn nvlink_pairs(classes: &[Vec<Option<Class>>]) -> Vec<(usize, usize, u32)> {
    let pairs = (0..classes.len()).flat_map(|a| (a + 1..classes.len()).map(move |b| (a, b)));
    pairs.map(|(a, b)| (a, b, links(classes, a, b))).filter(|(_, _, links)| *links > 0).collect()
}

/// Groups of indexes that `joined` connects, directly or through others. Each group is ascending; groups are ordered by
/// their first member.
pub(crate) fn components(count: usize, joined: impl Fn(usize, usize) -> bool) -> Vec<Vec<usize>> {
    let mut group: Vec<usize> = (0..count).collect();
    for a in 0..count {
        for b in a + 1..count {
            if joined(a, b) && group[a] != group[b] {
                let (keep, drop) = (group[a].min(group[b]), group[a].max(group[b]));
                group.iter_mut().filter(|g| **g == drop).for_each(|g| *g = keep);
            }
        }
    }
    let members = |first: usize| (0..count).filter(|index| group[*index] == first).collect::<Vec<_>>();
    (0..count).map(members).filter(|members| !members.is_empty()).collect()
}

fn is_switched(island: &[usize], classes: &[Vec<Option<Class>>]) -> bool {
    let first = links(classes, island[0], island[1]);
    let uniform = island.iter().all(|a| island.iter().all(|b| a == b || links(classes, *a, *b) == first));
    uniform && u64::from(first) * (island.len() as u64 - 1) > u64::from(MAX_LINKS_PER_GPU)
}

fn sets(texts: &[Option<String>]) -> Vec<CpuList> {
    // The texts parse, since they were checked when their rows were read.
    texts.iter().map(|text| text.as_deref().and_then(|text| CpuList::parse(text).ok()).unwrap_or_default()).collect()
}

/// Groups GPUs into domains by the best evidence available. If some GPUs lack that evidence, they join the GPUs to
/// which they have a class within one node (PIX, PXB, PHB, NODE).
fn domains(classes: &[Vec<Option<Class>>], numa: &[CpuList], cpus: &[CpuList]) -> Vec<Vec<usize>> {
    let inside = |a: usize, b: usize| matches!(classes[a][b], Some(Class::Pix | Class::Pxb | Class::Phb | Class::Node));
    let is_apart = |a: usize, b: usize| classes[a][b] == Some(Class::Sys);
    let some_are_apart = (0..classes.len()).any(|a| (0..a).any(|b| is_apart(a, b)));
    // In a container all GPUs show the same list, wherever they are, so it is no evidence.
    let tells = |sets: &[CpuList]| !some_are_apart || sets.windows(2).any(|pair| pair[0] != pair[1]);
    let known = |sets: &[CpuList]| sets.iter().any(|set| !set.is_empty()) && tells(sets);
    let share = |sets: &[CpuList], same: &dyn Fn(&CpuList, &CpuList) -> bool| {
        components(classes.len(), |a, b| {
            let (one, other) = (&sets[a], &sets[b]);
            if one.is_empty() || other.is_empty() { inside(a, b) } else { same(one, other) }
        })
    };
    if known(numa) {
        return share(numa, &|a, b| !a.intersection(b).is_empty());
    }
    if known(cpus) {
        return share(cpus, &|a, b| a == b);
    }
    // NVLink hides the PCIe class, so it joins two groups only if no pair between them is SYS apart.
    let mut groups = components(classes.len(), inside);
    let mut at = 0;
    while at < groups.len() {
        let joins = |other: &Vec<usize>| {
            let mut pairs = groups[at].iter().flat_map(|a| other.iter().map(move |b| (*a, *b)));
            pairs.clone().any(|(a, b)| classes[a][b].is_some()) && !pairs.any(|(a, b)| is_apart(a, b))
        };
        match (at + 1..groups.len()).find(|other| joins(&groups[*other])) {
            Some(other) => {
                let mut joined = groups.remove(other);
                groups[at].append(&mut joined);
                groups[at].sort_unstable();
            }
            None => at += 1,
        }
    }
    groups
}
