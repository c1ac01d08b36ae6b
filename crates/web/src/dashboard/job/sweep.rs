//! An array's page: the table of its tasks, and a plot of one numeric column against another. The address holds the
//! order and the axes, so both work without a script.

use api_model::view::TaskRow;
use maud::{Markup, PreEscaped, html};
use proto::v1;

use crate::dashboard::query::{self, Query};
use crate::dashboard::request::PageRequest;
use crate::dashboard::{format, layout};
use crate::theme::plots::{Axis, Point, scatter};
use reports::overview::counted;
use reports::task_table::{self, Column, Field, Order};

const PART: &str = "tasks";
const MAX_LISTED_TASKS: usize = 200;
/// The largest array whose page has the table.
const MAX_TABLED_TASKS: u32 = 2_000;
/// Larger arrays are read again only when a task has started or ended.
const MAX_LIVE_TASKS: u32 = 50;
const LIVE_REFRESH_MS: i64 = 15_000;
const MAX_CELL_CHARS: usize = 200;
/// The axes cannot be computed for larger numbers.
const MAX_MAGNITUDE: f64 = 1e200;

pub(super) async fn card(visit: &PageRequest<'_>, job: &v1::Job) -> Markup {
    let Some(tasks) = job.array.filter(|_| job.details_for.is_empty()) else { return html! {} };
    let is_live = tasks.open > 0 && tasks.tasks <= MAX_LIVE_TASKS;
    // Reading all logs at each refresh would keep other viewers' pages waiting.
    let period = if is_live { (format::now() / LIVE_REFRESH_MS) as u32 } else { 0 };
    let version = layout::version((tasks, api_model::sweep::reruns(job).len(), period));
    if visit.has_part(PART, version) {
        return layout::kept(PART, version, None);
    }
    let content = if tasks.tasks > MAX_TABLED_TASKS {
        html! { p.soft { "The array is too large for this page. The command prints its table." } }
    } else {
        match crate::evidence::task_rows(&visit.rpc, visit.host, job).await {
            Ok(rows) => render(job.id, rows, &visit.query),
            Err(problem) => html! { p.soft { (format::sentence(&problem.detail)) } },
        }
    };
    let card = html! {
        section.card { div.head { h2 { "Tasks" } code { "ares show " (job.id) " --tasks" } }
            (content)
        }
    };
    layout::kept(PART, version, Some(card))
}

fn render(array: u64, mut rows: Vec<TaskRow>, query: &Query) -> Markup {
    let mut columns = task_table::columns(&rows);
    // A column may be missing because no task has printed it yet.
    let order = Order::parse(query.get("sort"), &columns).ok();
    if let Some(order) = &order {
        order.sort(&mut rows);
    }
    if rows.iter().all(|row| row.unavailable.is_none() && (row.last_line.is_none() || !row.values.is_empty())) {
        columns.retain(|column| column.field != Field::LastLine);
    }
    let numeric: Vec<&Column> = columns.iter().filter(|column| is_numeric(column, &rows)).collect();
    html! {
        (plot(array, &rows, &numeric, query))
        div.wide role="group" aria-label="Tasks" tabindex="0" {
            table {
                thead { tr { @for column in &columns { (heading(array, column, numeric.contains(&column), order.as_ref(), query)) } } }
                tbody {
                    @for row in rows.iter().take(MAX_LISTED_TASKS) {
                        tr { @for column in &columns { (cell(column, numeric.contains(&column), row)) } }
                    }
                }
            }
        }
        @if rows.len() > MAX_LISTED_TASKS { p.soft { "And " (counted((rows.len() - MAX_LISTED_TASKS) as u64, "more task")) "." } }
    }
}

fn plotted(column: &Column, row: &TaskRow) -> Option<f64> {
    column.number(row).filter(|number| number.abs() < MAX_MAGNITUDE)
}

fn is_numeric(column: &Column, rows: &[TaskRow]) -> bool {
    column.field != Field::LastLine && rows.iter().any(|row| plotted(column, row).is_some())
}

/// A link that sorts by the column, or reverses its order.
fn heading(array: u64, column: &Column, is_numeric: bool, order: Option<&Order>, query: &Query) -> Markup {
    let is_descending = order.filter(|order| order.column == *column).map(|order| order.is_descending);
    let next = format!("{}{}", if is_descending == Some(false) { "-" } else { "" }, column.name);
    let name = match column.field {
        Field::Parameter(_) | Field::Value(_) => column.name.clone(),
        _ => format::sentence(&column.name.replace('_', " ")).trim_end_matches('.').to_owned(),
    };
    html! {
        th.n[is_numeric && column.field != Field::Task] scope="col" aria-sort=[is_descending.map(|it| if it { "descending" } else { "ascending" })] {
            a href={ (query.with(&query::of_job(array), "sort", &next)) "#tasks" } { bdi { (name) } }
        }
    }
}

fn cell(column: &Column, is_numeric: bool, row: &TaskRow) -> Markup {
    let text: String = column.rounded_text(row).iter().flat_map(|text| text.chars()).take(MAX_CELL_CHARS).collect();
    html! {
        @match column.field {
            Field::Task => th scope="row" { a href={ "/jobs/" (row.task) } { (text) } },
            Field::State => td { (format::badge(&row.state)) },
            Field::Time => td.n { @if let Some(ms) = row.run_ms { (format::span(ms)) } },
            Field::LastLine => td.text {
                @if let Some(error) = &row.unavailable { span.soft { "Cannot read the output: " (error) } }
                @else if row.values.is_empty() && !text.is_empty() { code { (text) } }
            },
            _ => td.n[is_numeric] { bdi { (text) } },
        }
    }
}

/// By default the first value against the first parameter that varies.
fn plot(array: u64, rows: &[TaskRow], numeric: &[&Column], query: &Query) -> Markup {
    let varies = |column: &Column| {
        let mut numbers = rows.iter().filter_map(|row| plotted(column, row));
        numbers.next().is_some_and(|first| numbers.any(|number| number != first))
    };
    let choose = |field: &str, is_default: fn(&Field) -> bool, fallback: Field| {
        let find = |is_wanted: &dyn Fn(&Column) -> bool| numeric.iter().copied().find(|column| is_wanted(column));
        find(&|column| column.name == query.get(field))
            .or_else(|| find(&|column| is_default(&column.field) && varies(column)))
            .or_else(|| find(&|column| column.field == fallback))
    };
    let x = choose("x", |field| matches!(field, Field::Parameter(_) | Field::Item), Field::Task);
    let y = choose("y", |field| matches!(field, Field::Value(_)), Field::Time);
    let (Some(x), Some(y)) = (x, y) else { return html! {} };
    let point = |row: &TaskRow| {
        let (across, down) = (plotted(x, row)?, plotted(y, row)?);
        Some(Point { x: across, y: down, title: format!("{}: {} {across}, {} {down}", row.task, x.name, y.name) })
    };
    let points: Vec<Point> = rows.iter().filter_map(point).collect();
    let label =
        |column: &Column| if column.field == Field::Time { "time in s".to_owned() } else { column.name.clone() };
    let select = |text: &str, field: &str, chosen: &Column| {
        html! {
            label.check { (text) select name=(field) {
                @for column in numeric { option value=(column.name) selected[*column == chosen] { (column.name) } }
            } }
        }
    };
    html! {
        div.scatter id="plot" {
            form.fields action={ (query::of_job(array)) "#tasks" } {
                input type="hidden" name="sort" value=(query.get("sort"));
                (select("Plot", "y", y)) (select("against", "x", x))
                button { "Show" }
            }
            @if points.is_empty() { p.soft { "No task has a number in both columns." } } @else {
                @let x_axis = Axis::around(&label(x), points.iter().map(|point| point.x));
                @let y_axis = Axis::around(&label(y), points.iter().map(|point| point.y));
                (PreEscaped(scatter(&format!("{} against {}", y.name, x.name), &x_axis, &y_axis, &points)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const HOSTILE: &str = "\"'><img/src=x>";

    fn rows() -> Vec<TaskRow> {
        let row = |(loss, index): (Value, u32)| TaskRow {
            task: format!("7_{index}"),
            index,
            parameters: [("lr".to_owned(), json!(index)), ("tag".to_owned(), json!(HOSTILE))].into(),
            values: [("loss".to_owned(), loss), (HOSTILE.to_owned(), json!(1))].into(),
            ..Default::default()
        };
        [json!(0.5), json!("NaN"), json!(0.25), json!("inf")].into_iter().zip(0..).map(row).collect()
    }

    #[test]
    fn the_sort_parameter_orders_tasks_and_the_heading_link_reverses_it() {
        let page = render(7, rows(), &Query::read("sort=loss")).into_string();
        let place = |task: &str| page.find(&format!("href=\"/jobs/{task}\"")).expect("a row");
        assert!(["7_2", "7_0", "7_3", "7_1"].map(place).is_sorted());
        assert!(page.contains("aria-sort=\"ascending\"><a href=\"/jobs/7?sort=-loss#tasks\""), "{page}");
        assert!(page.contains("loss against lr"));
        assert_eq!(page.matches("<circle").count(), 2, "only finite numbers are plotted");
    }

    #[test]
    fn sweep_names_and_values_are_html_escaped() {
        let query = Query::read(&format!("y={0}&sort={0}", query::encoded(HOSTILE)));
        let page = render(7, rows(), &query).into_string();
        assert_eq!(page.matches("<circle").count(), 4);
        assert!(!page.contains("<img"), "{page}");
    }
}
