//! `ares show ARRAY --tasks`: each task with its parameters and the last values in its output.

use std::process::ExitCode;

use api_model::sweep::Sweep;
use api_model::tasks;
use api_model::view::{self, Clock, TaskRow};
use proto::{Client, v1};
use reports::task_table::{self, Column, Field, Order};

use crate::agents::source::{connect_by_name, readable, readable_jobs};
use crate::array::{self, indexes, join};
use crate::connect::calls::known;
use crate::exit::{Failure, NOT_ALLOWED, Outcome, UNAVAILABLE};
use crate::global::Global;
use crate::output::progress::{Progress, bar};
use crate::output::{self, RequestedFormat, Row, spreadsheet};
use crate::selectors::{JobSelector, job_with_reruns};

/// Longer cells are cut in a table, but not in CSV and JSON.
const MAX_CELL_CHARS: usize = 100;

pub(super) async fn print(client: &Client, word: JobSelector, sort: Option<&str>, global: &Global) -> Outcome {
    let (job_id, selected) = word.resolve_one(client).await?;
    let array = job_with_reruns(client, job_id).await?;
    check(&array)?;
    let selected = selected.unwrap_or_else(|| tasks::ranges(&array).to_vec());
    array::check_task_count(&array, &selected)?;
    let mut rows = read(client, &Sweep::new(array), &selected).await?;
    let columns = task_table::columns(&rows);
    let unread = unread(job_id, &rows);
    if let Some(sort) = sort {
        match Order::parse(sort, &columns) {
            Ok(order) => order.sort(&mut rows),
            Err(error) => return Err(unread.unwrap_or_else(|| no_column(&error))),
        }
    }
    if global.requested_format == RequestedFormat::Csv {
        output::data(&csv(&columns, &rows)?);
    } else {
        let shown = shown_columns(columns, &rows);
        let heads: Vec<String> = shown.iter().map(heading).collect();
        let row = |row: TaskRow| Row {
            name: row.task.clone(),
            cells: shown.iter().map(|column| cell(column, &row)).collect(),
            json: view::to_json(row),
        };
        output::rows(
            global.output,
            &heads.iter().map(String::as_str).collect::<Vec<_>>(),
            rows.into_iter().map(row).collect(),
        );
    }
    unread.map_or(Ok(ExitCode::SUCCESS), Err)
}

fn check(job: &v1::Job) -> Result<(), Failure> {
    let id = job.id;
    if job.array.is_none() {
        return Err(match array::task(job) {
            Some(task) => Failure::usage(format!("job {id} is {task}"))
                .advise(format!("use ares show {} --tasks for the whole array", job.array_job_id)),
            None => Failure::usage(format!("job {id} is not an array")).advise("omit --tasks"),
        });
    }
    if !job.details_for.is_empty() {
        let what =
            format!("the parameters and output of array {id} are visible only to {} and operators", job.details_for);
        return Err(
            Failure::new(NOT_ALLOWED, what).advise(format!("ares queue --all {id} lists the states of its tasks"))
        );
    }
    Ok(())
}

async fn read(client: &Client, sweep: &Sweep, indexes: &[v1::IndexRange]) -> Result<Vec<TaskRow>, Failure> {
    let nodes = client.list_nodes(v1::ListNodesRequest::default()).await?.nodes;
    let connect = |name: &str| connect_by_name(client, &nodes, name);
    let fetch = |id| async move { readable(client, id).await.map_err(|error| known(error, id)) };
    let mut progress = Progress::new();
    let report = |done: usize, all: usize| progress.now_and_then(|| bar(done as u64, all as u64, "tasks"));
    let fetch_many = |request| readable_jobs(client, request);
    task_table::read(sweep, indexes, Clock::ask(client).await, fetch_many, fetch, &connect, report).await
}

fn no_column(error: &str) -> Failure {
    Failure::usage(format!("--sort: {error}"))
        .advise("a task's values are those of its last line that is a JSON object, a Python dict, or only pairs such as loss=0.1")
}

/// The failure of a table that lacks some output, since its first row may not be the best.
fn unread(array: u64, rows: &[TaskRow]) -> Option<Failure> {
    let first = rows.iter().find_map(|row| row.unavailable.as_ref())?;
    let unread = rows.iter().filter(|row| row.unavailable.is_some());
    let mut ranges: Vec<_> = unread.map(|row| v1::IndexRange { first: row.index, last: row.index }).collect();
    join(&mut ranges);
    let what = format!("cannot read the output of tasks {} of array {array}: {first}", indexes(&ranges));
    Some(
        Failure::new(UNAVAILABLE, what)
            .advise("the values of these tasks are missing; check their nodes with ares nodes"),
    )
}

/// A table has a last line only where its values are not in columns.
fn shown_columns(mut columns: Vec<Column>, rows: &[TaskRow]) -> Vec<Column> {
    if !rows.is_empty() && rows.iter().all(|row| !row.values.is_empty()) {
        columns.retain(|column| column.field != Field::LastLine);
    }
    columns
}

/// The user's own names keep their case.
fn heading(column: &Column) -> String {
    match column.field {
        Field::Parameter(_) | Field::Value(_) => column.name.clone(),
        _ => column.name.to_uppercase().replace('_', " "),
    }
}

fn cell(column: &Column, row: &TaskRow) -> String {
    let text = match column.field {
        Field::Time => row.run_ms.map(output::age),
        Field::LastLine if row.values.is_empty() => Some(column.text(row).unwrap_or_default()),
        Field::LastLine => Some(String::new()),
        _ => column.rounded_text(row),
    };
    let text = text.unwrap_or_else(|| "-".to_owned());
    text.char_indices().nth(MAX_CELL_CHARS).map_or_else(|| text.clone(), |(end, _)| format!("{}...", &text[..end]))
}

fn csv(columns: &[Column], rows: &[TaskRow]) -> Result<String, Failure> {
    let heads: Vec<String> = columns.iter().map(|column| column.exported_name().to_owned()).collect();
    let cells = |row| columns.iter().map(|column| column.text(row).unwrap_or_default()).collect();
    spreadsheet::lines(std::iter::once(heads).chain(rows.iter().map(cells)))
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use serde_json::json;

    use super::*;

    #[test]
    fn task_rows_are_rendered_as_an_aligned_table_and_as_csv() {
        let row = |index: u32, state: &str, line: &str| TaskRow {
            task: format!("7_{index}"),
            state: state.into(),
            run_ms: Some(61_000),
            parameters: [("lr".to_owned(), json!(index))].into(),
            last_line: Some(line.into()),
            ..Default::default()
        };
        let values = [("reward".to_owned(), json!(-0.5))].into();
        let rows = [TaskRow { values, ..row(0, "SUCCEEDED", "reward=-0.5") }, row(1, "FAILED", "=cmd()")];
        let columns = task_table::columns(&rows);
        expect![[r#"
            task,lr,state,run_ms,reward,last_line
            7_0,0,SUCCEEDED,61000,-0.5,reward=-0.5
            7_1,1,FAILED,61000,,'=cmd()
        "#]]
        .assert_eq(&csv(&columns, &rows).unwrap());
        let cells = rows.iter().map(|row| columns.iter().map(|column| cell(column, row)).collect());
        let table: Vec<Vec<String>> = std::iter::once(columns.iter().map(heading).collect()).chain(cells).collect();
        expect![[r#"
            TASK  lr  STATE      TIME  reward  LAST LINE
            7_0   0   SUCCEEDED  1m1s  -0.5
            7_1   1   FAILED     1m1s  -       =cmd()"#]]
        .assert_eq(&output::aligned(&table).join("\n"));
    }
}
