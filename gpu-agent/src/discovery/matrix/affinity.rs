//! The affinities after the cells of a row: CPU list, NUMA nodes, and the GPU's own node, which is read and ignored.
//!
//! With tabs, `GPU NUMA ID` follows *two* tabs and an empty CPU list is an empty field, so the position decides. With
//! spaces, the words are counted; if one is missing, only the position in the line can tell which. An ambiguous row is
//! refused.

use super::header::Titles;
use super::text::{Line, MatrixError, Word};
use crate::discovery::cpulist::CpuList;

/// The printed texts. `Some("")` = the column exists but is empty; `None` = no such column, or `N/A`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Affinity {
    pub(super) cpu: Option<String>,
    pub(super) numa: Option<String>,
}

/// Width of a terminal's tab, in columns.
const TAB_STOP: usize = 8;

/// Reads the affinities of a row from glyph `at`. NIC rows have none; any text there must still look like an affinity.
pub(super) fn read(line: &Line, at: usize, titles: &Titles, row: &str, is_gpu: bool) -> Result<Affinity, MatrixError> {
    let words = line.words(at, line.glyphs.len());
    if !is_gpu || titles.count() == 0 {
        return no_affinity(line, &words, titles, row);
    }
    let tabs = line.glyphs.iter().skip(at).any(|glyph| glyph.what == '\t');
    let values = if tabs && !words.is_empty() { by_tabs(line, at, titles) } else { by_place(&words, titles) };
    let values = values.or_else(|| (words.len() == titles.count()).then(|| words.clone())).ok_or_else(|| {
        let message = format!(
            "row {row}: expected {} after the cells, found {} value{} that fit more than one column or none",
            named(titles),
            words.len(),
            if words.len() == 1 { "" } else { "s" }
        );
        line.refuse(words.first().map_or(line.glyphs.len(), |word| word.start), message)
    })?;
    assign(line, values, titles, row)
}

fn named(titles: &Titles) -> String {
    let names =
        [(titles.cpu.is_some(), "CPU Affinity"), (titles.numa, "NUMA Affinity"), (titles.gpu_numa, "GPU NUMA ID")];
    names.iter().filter(|(there, _)| *there).map(|(_, name)| *name).collect::<Vec<_>>().join(", ")
}

fn no_affinity(line: &Line, words: &[Word], titles: &Titles, row: &str) -> Result<Affinity, MatrixError> {
    match words.iter().find(|word| titles.count() == 0 || value(&word.text).is_err()) {
        Some(word) => {
            Err(line
                .refuse(word.start, format!("expected the end of row {row} after its cells, found {:?}", word.text)))
        }
        None => Ok(Affinity::default()),
    }
}

/// Reads the values by their position between tabs; `None` = nvidia-smi prints no such number of tabs.
fn by_tabs(line: &Line, at: usize, titles: &Titles) -> Option<Vec<Word>> {
    let mut fields = fields(line, at);
    // The tab between the last cell and the affinities; it is missing if the first field has text.
    if fields.first().is_some_and(|field| field.text.is_empty()) {
        fields.remove(0);
    }
    let count = titles.count();
    let blank = |index: usize, fields: &[Word]| fields.get(index).is_some_and(|field| field.text.is_empty());
    let doubled = titles.gpu_numa && count == 3;
    if doubled && fields.len() >= 4 && blank(2, &fields) {
        fields.remove(2);
    } else if titles.numa && count == 2 && fields.len() == 3 && blank(1, &fields) && !blank(2, &fields) {
        // Some drivers double the tab before the NUMA column.
        fields.remove(1);
    } else if doubled && fields.len() == 3 && blank(1, &fields) {
        // One tab is missing from the doubled layout, so either value may have moved.
        return None;
    }
    while fields.len() > count && blank(fields.len() - 1, &fields) {
        fields.pop();
    }
    (fields.len() == count && fields.iter().all(|field| value(&field.text).is_ok())).then_some(fields)
}

fn fields(line: &Line, at: usize) -> Vec<Word> {
    let mut fields = Vec::new();
    let mut start = at;
    for end in at..=line.glyphs.len() {
        if line.glyphs.get(end).is_none_or(|glyph| glyph.what == '\t') {
            let from = line.skip_white(start).min(end);
            let text: String = line.glyphs[from..end].iter().map(|glyph| glyph.what).collect();
            fields.push(Word { text: text.trim_end().to_owned(), start: from, column: line.column(from) });
            start = end + 1;
        }
    }
    fields
}

/// Reads a space-padded row with fewer words than columns. Either all values are missing, or only the CPU list: then
/// the first word is at least a tab stop to the right of that list's title.
fn by_place(words: &[Word], titles: &Titles) -> Option<Vec<Word>> {
    let count = titles.count();
    let empty = Word { text: String::new(), start: 0, column: 1 };
    if words.is_empty() {
        return Some(vec![empty; count]);
    }
    let title = titles.cpu?;
    let without_cpu = words.len() + 1 == count && words[0].start >= title + TAB_STOP;
    without_cpu.then(|| std::iter::once(empty).chain(words.iter().cloned()).collect())
}

fn assign(line: &Line, values: Vec<Word>, titles: &Titles, row: &str) -> Result<Affinity, MatrixError> {
    let mut values = values.into_iter();
    let mut next = |there: bool, title: &str| -> Result<Option<String>, MatrixError> {
        let Some(word) = there.then(|| values.next()).flatten() else { return Ok(None) };
        value(&word.text).map_err(|why| line.refuse(word.start, format!("row {row}, {title}: {why}")))
    };
    let cpu = next(titles.cpu.is_some(), "CPU Affinity")?;
    let numa = next(titles.numa, "NUMA Affinity")?;
    next(titles.gpu_numa, "GPU NUMA ID")?;
    Ok(Affinity { cpu, numa })
}

/// Parses an affinity value: a list, an empty text, or `N/A` (which gives `None`).
fn value(text: &str) -> Result<Option<String>, String> {
    if text.eq_ignore_ascii_case("N/A") {
        return Ok(None);
    }
    CpuList::parse(text).map(|_| Some(text.to_owned()))
}
