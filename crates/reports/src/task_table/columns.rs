//! The columns of a table of tasks, and its order.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use api_model::view::TaskRow;
use serde_json::Value;

/// For parameters, and again for values. Those that most tasks have are kept.
const MAX_NAMED_COLUMNS: usize = 100;
/// Another name of the time column, as in JSON.
const RUN_MS: &str = "run_ms";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Field {
    Task,
    Parameter(String),
    /// An item that has no named parameters.
    Item,
    State,
    Time,
    Value(String),
    LastLine,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// Unique within the table.
    pub name: String,
    pub field: Field,
}

/// A parameter or value whose name is taken gets the prefix `item.` or `output.`. A value that only repeats a parameter
/// has no column.
pub fn columns(rows: &[TaskRow]) -> Vec<Column> {
    let mut taken: BTreeSet<String> = ["task", "item", "state", "time", RUN_MS, "last_line"].map(str::to_owned).into();
    let mut named = |prefix: &str, name: &String, field: Field| {
        let mut name = name.clone();
        while name.is_empty() || !taken.insert(name.clone()) {
            name.insert_str(0, prefix);
        }
        Column { name, field }
    };
    let fixed = |name: &str, field| Column { name: name.to_owned(), field };
    let mut columns = vec![fixed("task", Field::Task)];
    for name in names(rows.iter().map(|row| &row.parameters)) {
        columns.push(named("item.", name, Field::Parameter(name.clone())));
    }
    if rows.iter().any(|row| row.item.is_some() && row.parameters.is_empty()) {
        columns.push(fixed("item", Field::Item));
    }
    columns.extend([fixed("state", Field::State), fixed("time", Field::Time)]);
    for name in names(rows.iter().map(|row| &row.values)) {
        if !rows.iter().all(|row| repeats_parameter(row, name)) {
            columns.push(named("output.", name, Field::Value(name.clone())));
        }
    }
    columns.push(fixed("last_line", Field::LastLine));
    columns
}

fn names<'a>(maps: impl Iterator<Item = &'a BTreeMap<String, Value>>) -> Vec<&'a String> {
    let mut counts = BTreeMap::<&String, usize>::new();
    maps.flat_map(BTreeMap::keys).for_each(|name| *counts.entry(name).or_default() += 1);
    let mut names: Vec<&String> = counts.keys().copied().collect();
    names.sort_by_key(|name| std::cmp::Reverse(counts[name]));
    names.truncate(MAX_NAMED_COLUMNS);
    names.sort();
    names
}

/// Also true if the task has no such value.
fn repeats_parameter(row: &TaskRow, name: &str) -> bool {
    let Some(value) = row.values.get(name) else { return true };
    row.parameters.get(name).is_some_and(|it| it == value || it.as_f64().is_some() && it.as_f64() == value.as_f64())
}

impl Column {
    fn value<'a>(&self, row: &'a TaskRow) -> Option<&'a Value> {
        let value = match &self.field {
            Field::Parameter(name) => row.parameters.get(name),
            Field::Value(name) => row.values.get(name),
            _ => None,
        };
        value.filter(|value| !value.is_null())
    }

    /// The cell as text; the time is in ms.
    pub fn text(&self, row: &TaskRow) -> Option<String> {
        match &self.field {
            Field::Task => Some(row.task.clone()),
            Field::Item => row.item.clone().filter(|_| row.parameters.is_empty()),
            Field::State => Some(row.state.clone()),
            Field::Time => row.run_ms.map(|ms| ms.to_string()),
            Field::LastLine => row.last_line.clone(),
            Field::Parameter(_) | Field::Value(_) => {
                self.value(row).map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned))
            }
        }
    }

    /// The cell for people: a result's fraction has six significant digits.
    pub fn rounded_text(&self, row: &TaskRow) -> Option<String> {
        let fraction = self.value(row).filter(|value| value.is_f64() && matches!(self.field, Field::Value(_)));
        match fraction.and_then(|value| format!("{:.5e}", value.as_f64()?).parse::<f64>().ok()) {
            Some(rounded) if rounded.abs() < 1e6 => Some(Value::from(rounded).to_string()),
            _ => self.text(row),
        }
    }

    /// The cell as a number, which may be infinite or NaN. A task is its index, and the time is in seconds.
    pub fn number(&self, row: &TaskRow) -> Option<f64> {
        match self.field {
            Field::Task => Some(row.index.into()),
            Field::Time => row.run_ms.map(|ms| ms as f64 / 1_000.0),
            _ => self.value(row).and_then(Value::as_f64).or_else(|| self.text(row)?.parse().ok()),
        }
    }

    /// The name in files, where the time is in ms.
    pub fn exported_name(&self) -> &str {
        if self.field == Field::Time { RUN_MS } else { &self.name }
    }
}

/// How rows are sorted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    pub column: Column,
    pub is_descending: bool,
}

/// A cell's place in the order. The variants keep their order in both directions, so that a task without a result is
/// never the best.
enum Key {
    Number(f64),
    Text(String),
    Missing,
}

impl Order {
    /// Reads `loss`, or `-loss` for descending order. The error lists the columns.
    pub fn parse(text: &str, columns: &[Column]) -> Result<Self, String> {
        let find = |name: &str| {
            let exact = columns.iter().find(|column| column.name == name || column.exported_name() == name);
            exact.or_else(|| columns.iter().find(|column| column.name.eq_ignore_ascii_case(name))).cloned()
        };
        let ascending = find(text).map(|column| Self { column, is_descending: false });
        let descending = || Some(Self { column: find(text.strip_prefix('-')?)?, is_descending: true });
        ascending.or_else(descending).ok_or_else(|| {
            let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
            format!("there is no column {:?}; the columns are {}", text.trim_start_matches('-'), names.join(", "))
        })
    }

    /// Equal rows keep their order.
    pub fn sort(&self, rows: &mut Vec<TaskRow>) {
        let mut keyed: Vec<(Key, TaskRow)> = rows.drain(..).map(|row| (self.key(&row), row)).collect();
        keyed.sort_by(|(one, _), (other, _)| self.compare(one, other));
        rows.extend(keyed.into_iter().map(|(_, row)| row));
    }

    fn key(&self, row: &TaskRow) -> Key {
        match self.column.number(row) {
            Some(number) if number.is_nan() => Key::Missing,
            Some(number) => Key::Number(number),
            None => self.column.text(row).map_or(Key::Missing, Key::Text),
        }
    }

    fn compare(&self, one: &Key, other: &Key) -> Ordering {
        let directed = |order: Ordering| if self.is_descending { order.reverse() } else { order };
        match (one, other) {
            (Key::Number(one), Key::Number(other)) => directed(one.total_cmp(other)),
            (Key::Text(one), Key::Text(other)) => directed(one.cmp(other)),
            (Key::Missing, Key::Missing) => Ordering::Equal,
            (Key::Number(_), _) | (_, Key::Missing) => Ordering::Less,
            (_, Key::Number(_)) | (Key::Missing, _) => Ordering::Greater,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::values;
    use super::*;

    fn rows(tasks: &[(&str, &str)]) -> Vec<TaskRow> {
        let row = |(&(item, line), index): (&(&str, &str), u32)| TaskRow {
            index,
            item: Some(item.to_owned()),
            parameters: values::of_item(item, false),
            values: values::of_line(line),
            ..Default::default()
        };
        tasks.iter().zip(0..).map(row).collect()
    }

    #[test]
    fn column_names_are_unique() {
        let rows = rows(&[("--lr 1 --seed 1 --task a", "lr=1.0 seed=9 time=3 loss=1"), ("data.csv", "")]);
        let names: Vec<String> = columns(&rows).into_iter().map(|column| column.name).collect();
        assert_eq!(names.join(" "), "task lr seed item.task item state time loss output.seed output.time last_line");
    }

    #[test]
    fn tasks_without_a_numeric_value_sort_last_in_either_order() {
        let lines = ["loss=nan", "loss=10", "Error", "loss=9", "loss=inf", "loss=n/a", "loss=-1e-3"];
        let mut rows = rows(&lines.map(|line| ("", line)));
        let columns = columns(&rows);
        let mut sorted = |text: &str| {
            Order::parse("task", &columns).unwrap().sort(&mut rows);
            Order::parse(text, &columns).unwrap().sort(&mut rows);
            rows.iter().map(|row| row.index).collect::<Vec<_>>()
        };
        assert_eq!(sorted("loss"), [6, 3, 1, 4, 5, 0, 2]);
        assert_eq!(sorted("-LOSS"), [4, 1, 3, 6, 5, 0, 2]);
        assert!(Order::parse("los", &columns).is_err_and(|error| error.ends_with("time, loss, last_line")));
    }

    #[test]
    fn only_fractional_result_values_are_rounded() {
        let rows = rows(&[("--lr 0.123456789", "a=0.40800000000000003 b=123456789 c=7.2912345e-7 d=12345678.9")]);
        let named = columns(&rows).into_iter().filter(|it| matches!(it.field, Field::Parameter(_) | Field::Value(_)));
        let cells: Vec<String> = named.filter_map(|column| column.rounded_text(&rows[0])).collect();
        assert_eq!(cells, ["0.123456789", "0.408", "123456789", "7.29123e-7", "12345678.9"]);
    }
}
