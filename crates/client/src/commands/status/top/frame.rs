//! The lines of `ares top`. Cells of the map differ by their sign as by their colour.

use api_model::view;
use proto::v1;
use reports::overview::{self as summary, Mark, Tally, counted};

use crate::array::label;
use crate::messages::pending_reason::reason;
use crate::output::humanize::moment;
use crate::output::{aligned, visible, wrapped};

/// Maximum unhealthy nodes listed in the overview.
const MAX_UNHEALTHY_NODES: usize = 3;
const MAX_STALLED_JOBS: usize = 3;
/// Characters of a name in a column.
const MAX_NAME_CHARS: usize = 24;
const BOLD: &str = "1";
const DIM: &str = "2";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pane {
    Overview,
    Map,
    Jobs,
}

pub(super) struct Frame<'a> {
    pub overview: &'a v1::Overview,
    pub columns: usize,
    /// Whether lines are truncated to the terminal's width.
    pub cuts: bool,
    pub has_colours: bool,
    pub has_unicode: bool,
}

fn cut(text: &str, most: usize) -> String {
    let text = visible(text);
    match text.chars().count() > most {
        true => text.chars().take(most.saturating_sub(2)).chain("..".chars()).collect(),
        false => text,
    }
}

impl<'a> Frame<'a> {
    pub(super) fn new(overview: &'a v1::Overview, columns: usize, is_terminal: bool) -> Self {
        let set = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(set).unwrap_or_default();
        let has_unicode = is_terminal && locale.to_ascii_lowercase().replace('-', "").contains("utf8");
        let has_colours = is_terminal && set("NO_COLOR").is_none() && set("TERM").is_none_or(|term| term != "dumb");
        Self { overview, columns, cuts: true, has_colours, has_unicode }
    }

    /// The overview has at most `rows` lines, if these are enough for its head; the others have all.
    pub(super) fn lines(&self, shown: Pane, rows: usize) -> Vec<String> {
        let sentence = wrapped(&summary::sentence(self.overview), if self.cuts { self.columns } else { usize::MAX });
        let mut lines: Vec<String> = sentence.iter().map(|line| self.styled(BOLD, line)).collect();
        let left = |lines: &[String]| rows.saturating_sub(lines.len() + 1);
        let add = |lines: &mut Vec<String>, more: Vec<String>| {
            lines.extend((!more.is_empty()).then(String::new).into_iter().chain(more));
        };
        match shown {
            Pane::Overview => {
                add(&mut lines, self.troubles(MAX_UNHEALTHY_NODES));
                add(&mut lines, self.stalled());
                add(&mut lines, self.failing_services());
                let map = self.map(left(&lines) / 2);
                add(&mut lines, map);
                let jobs = self.jobs(left(&lines));
                add(&mut lines, jobs);
            }
            Pane::Map => {
                add(&mut lines, self.map(usize::MAX));
                add(&mut lines, self.troubles(usize::MAX));
            }
            Pane::Jobs => add(&mut lines, self.jobs(usize::MAX)),
        }
        lines
    }

    pub(super) fn foot(&self, text: &str) -> String {
        self.styled(DIM, &self.fitted(&format!("{text}   {}", moment(self.overview.now_unix_ms))))
    }

    fn styled(&self, style: &str, text: &str) -> String {
        let text = visible(text);
        if self.has_colours { format!("\x1b[{style}m{text}\x1b[0m") } else { text }
    }

    fn fitted(&self, line: &str) -> String {
        cut(line, if self.cuts { self.columns } else { usize::MAX })
    }

    fn cells(&self, marks: &[Mark]) -> String {
        let run = |run: &[Mark]| {
            let (colour, sign, ascii) = match run[0] {
                Mark::Held => ("34", "■", "#"),
                Mark::Idle => ("33", "▨", "z"),
                Mark::Partly | Mark::Shared => ("36", "◧", "+"),
                Mark::Free => ("32", "□", "."),
                Mark::SetAside => ("35", "◆", "r"),
                Mark::Sick => ("1;31", "×", "X"),
                Mark::Out => (DIM, "-", "-"),
                Mark::Silent => ("1;33", "▲", "?"),
                Mark::Gone => ("1;31", "!", "!"),
            };
            self.styled(colour, &(if self.has_unicode { sign } else { ascii }).repeat(run.len()))
        };
        marks.chunk_by(|one, next| one == next).map(run).collect()
    }

    fn stalled(&self) -> Vec<String> {
        let Some(stalled) = &self.overview.stalled else { return Vec::new() };
        let line = |job: &v1::Job| {
            let warning = view::stall_warning(job, self.overview.now_unix_ms)?;
            Some(self.styled("1;33", &self.fitted(&format!("! job {} of {} {warning}", label(job), job.user))))
        };
        let more = stalled.count.saturating_sub(MAX_STALLED_JOBS as u64);
        let more = (more > 0).then(|| format!("  and {}: ares queue", counted(more, "more stalled job")));
        stalled.first.iter().take(MAX_STALLED_JOBS).filter_map(line).chain(more).collect()
    }

    fn failing_services(&self) -> Vec<String> {
        let services = self.overview.failing_services.iter().take(MAX_STALLED_JOBS);
        services.map(|it| self.styled("1;33", &self.fitted(&format!("! service {}: {}", it.name, it.reason)))).collect()
    }

    fn troubles(&self, most: usize) -> Vec<String> {
        let troubled = summary::troubled(&self.overview.machines);
        let line = |node: &&v1::MachineGlance| {
            let mark = Mark::of_machine(node);
            let description = format!("  {} is {}: {}", node.name, mark.word(), summary::trouble(node));
            format!("{}{}", self.cells(&[mark]), self.fitted(&description).strip_prefix(' ').unwrap_or_default())
        };
        let more = troubled.len().saturating_sub(most);
        let more = (more > 0).then(|| format!("  and {}: ares node health", counted(more as u64, "more node")));
        troubled.iter().take(most).map(line).chain(more).collect()
    }

    /// The finest map that has at most so many lines: of GPUs, of nodes, or of racks.
    fn map(&self, rows: usize) -> Vec<String> {
        let (nodes, parts) = (&self.overview.machines, summary::parts(&self.overview.machines));
        let fits = |lines: &Vec<String>| lines.len() <= rows;
        let of_gpus = || {
            let gpus = |node: &v1::MachineGlance| match node.gpus.is_empty() {
                true => vec![Mark::of_machine(node)],
                false => Mark::of_gpus(node).collect(),
            };
            self.grid("a GPU", nodes.iter().map(|node| (&*node.name, gpus(node))).collect())
        };
        let of_machines = || {
            let marks = |part: &summary::Part<'_>| part.machines.iter().map(Mark::of_machine).collect();
            self.grid("a node", parts.iter().map(|part| (&*part.name, marks(part))).collect())
        };
        let of_racks = || self.grid("a rack, shown as its worst node", vec![("", parts.iter().map(mark_of).collect())]);
        let finest = (nodes.len() <= summary::IN_DETAIL).then(of_gpus).filter(fits);
        finest.or_else(|| Some(of_machines()).filter(fits)).unwrap_or_else(of_racks)
    }

    /// Names with their cells, in as many columns as fit, and the legend.
    fn grid(&self, cell: &str, named: Vec<(&str, Vec<Mark>)>) -> Vec<String> {
        let Some(most) = named.iter().map(|(_, marks)| marks.len()).max().filter(|most| *most > 0) else {
            return Vec::new();
        };
        let names = named.iter().map(|(name, _)| cut(name, MAX_NAME_CHARS).chars().count()).max().unwrap_or_default();
        let names = if names == 0 { 0 } else { names + 1 };
        let width = most.min(self.columns.saturating_sub(names)).max(1);
        let entries = named.iter().flat_map(|(name, marks)| {
            marks.chunks(width).enumerate().map(move |(nth, marks)| {
                let name = format!("{:names$}", cut(if nth == 0 { name } else { "" }, MAX_NAME_CHARS));
                format!("{}{}{}", self.styled(DIM, &name), self.cells(marks), " ".repeat(width - marks.len()))
            })
        });
        let (entries, across): (Vec<String>, _) = (entries.collect(), (self.columns + 2) / (names + width + 2));
        let occurs = |mark: &Mark| named.iter().any(|(_, marks)| marks.contains(mark));
        let legend =
            Mark::ALL.into_iter().filter(occurs).map(|mark| format!("{} {}", self.cells(&[mark]), mark.word()));
        let legend =
            format!("{} {}", self.styled(DIM, &format!("Each cell is {cell}:")), legend.collect::<Vec<_>>().join("  "));
        entries.chunks(across.max(1)).map(|row| row.join("  ").trim_end().to_owned()).chain([legend]).collect()
    }

    /// Pending jobs, then running ones, in at most `rows` lines.
    fn jobs(&self, rows: usize) -> Vec<String> {
        let (lists, now) = ([&self.overview.waiting, &self.overview.running], self.overview.now_unix_ms);
        let all: u64 = lists.iter().flat_map(|list| list.iter()).map(|list| list.count).sum();
        let room = rows.saturating_sub(if all < rows as u64 { 1 } else { 2 });
        let row = |job: &v1::Job| {
            let nodes: Vec<&str> = job.parts.iter().map(|part| &*part.node).collect();
            vec![
                cut(&label(job), MAX_NAME_CHARS),
                cut(job.spec.as_ref().map_or("", |spec| &spec.name), MAX_NAME_CHARS),
                cut(&job.user, MAX_NAME_CHARS),
                view::listed_state(job).to_string(),
                summary::gpu_count(job),
                match job.latest_start_unix_ms {
                    0 => (if job.reason_code.is_empty() { "-" } else { "?" }).to_owned(),
                    start => summary::within(start, now),
                },
                if job.reason.is_empty() {
                    view::stall_warning(job, now).unwrap_or_else(|| nodes.join(","))
                } else {
                    reason(job, now)
                },
            ]
        };
        let heads = ["JOB", "NAME", "USER", "STATE", "GPUS", "STARTS", "REASON / NODES"].map(str::to_owned).to_vec();
        let jobs = lists.iter().flat_map(|list| list.iter()).flat_map(|list| &list.first).take(room);
        let table: Vec<Vec<String>> = [heads].into_iter().chain(jobs.map(row)).collect();
        if all == 0 {
            return Vec::new();
        }
        let mut lines: Vec<String> = aligned(&table).iter().map(|line| self.fitted(line)).collect();
        lines[0] = self.styled(BOLD, &lines[0]);
        let more = all.saturating_sub(table.len() as u64 - 1);
        lines.extend((more > 0).then(|| self.styled(DIM, &format!("and {}: ares queue", counted(more, "more job")))));
        lines
    }
}

fn mark_of(part: &summary::Part<'_>) -> Mark {
    let tally = Tally::of_machines(part.machines);
    let marks: Vec<Mark> = tally.present().map(|(mark, _)| mark).collect();
    match marks[..] {
        [only] => only,
        _ => {
            [Mark::Silent, Mark::Sick, Mark::Out].into_iter().find(|mark| marks.contains(mark)).unwrap_or(Mark::Partly)
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::GpuState;

    use super::*;

    const HOSTILE: &str = "\x1b[2J\u{9b}\r\n";

    fn overview(nodes: usize) -> v1::Overview {
        let machine = |nth: usize| v1::MachineGlance {
            name: format!("n{nth}"),
            rack: format!("{HOSTILE}{}", nth / 32),
            trouble: if nth % 999 == 1 { HOSTILE.to_owned() } else { String::new() },
            gpus: [GpuState::Held, GpuState::Free].map(i32::from).repeat(4),
            ..Default::default()
        };
        let spec = Some(v1::JobSpec { name: HOSTILE.repeat(9), ..Default::default() });
        let job = v1::Job { user: HOSTILE.into(), reason: HOSTILE.repeat(20), spec, ..Default::default() };
        let waiting = Some(v1::JobsGlance { count: 5_000, first: vec![job; 100], ..Default::default() });
        v1::Overview { machines: (0..nodes).map(machine).collect(), waiting, ..Default::default() }
    }

    #[test]
    fn a_frame_fits_the_terminal_and_has_no_control_characters() {
        for (nodes, cell) in [(3, "a GPU"), (200, "a node"), (10_000, "a rack")] {
            let overview = overview(nodes);
            let frame = Frame::new(&overview, 100, false);
            let lines = frame.lines(Pane::Overview, 30);
            let text = lines.join("\n");
            assert!(lines.len() <= 30 && text.contains(&format!("Each cell is {cell}")), "{text}");
            assert!(text.ends_with("more jobs: ares queue"), "{text}");
            for line in [Pane::Overview, Pane::Map, Pane::Jobs].into_iter().flat_map(|shown| frame.lines(shown, 30)) {
                assert!(line.chars().count() <= 100 && !line.contains(char::is_control), "{line:?}");
            }
            // A terminal without any room.
            assert!(!Frame::new(&overview, 1, false).lines(Pane::Overview, 0).is_empty());
        }
    }
}
