//! The tasks of an array, by their indexes.

use proto::v1;
use serde::Deserialize;
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::http::{Response, StatusCode};

use crate::asked::Asked;
use crate::calls::Calls;
use crate::problem::Problem;
use crate::{answer, jobs};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Wanted {
    id: u64,
    index: u32,
    outcome: String,
}

/// The indexes of an array.
async fn ranges(calls: &Calls, id: u64) -> Result<Vec<v1::IndexRange>, Problem> {
    let array = jobs::found(calls, id).await?.spec.and_then(|spec| spec.array);
    array.map(|array| array.ranges).ok_or_else(|| Problem::missing("id", format!("{id}; that job is no array")))
}

/// Which tasks have ended, or have ended in one way.
pub(crate) async fn ended(asked: &Asked) -> Result<Response<Body>, Problem> {
    let Wanted { id, outcome, .. } = asked.parameters()?;
    ranges(&asked.calls, id).await?;
    let outcomes = if outcome.is_empty() { jobs::OUTCOMES.map(str::to_owned).to_vec() } else { vec![outcome] };
    let reply = that_ended(&asked.calls, id, outcomes).await?;
    let indexes: Vec<_> = reply.ranges.iter().map(|range| (range.first, range.last)).collect();
    Ok(answer::json(StatusCode::OK, &json!({ "indexes": indexes, "more": reply.more })))
}

pub(crate) async fn that_ended(calls: &Calls, id: u64, outcomes: Vec<String>) -> Result<v1::ListTasksReply, Problem> {
    let request = v1::ListTasksRequest { array_job_id: id, outcomes, ..Default::default() };
    let call = |calls: Calls| {
        let request = request.clone();
        async move { calls.jobs().list_tasks(request).await }
    };
    calls.read(call).await
}

pub(crate) async fn show(asked: &Asked) -> Result<Response<Body>, Problem> {
    let Wanted { id, index, .. } = asked.parameters()?;
    let ranges = ranges(&asked.calls, id).await?;
    let Some(place) = place_of(&ranges, index) else {
        let told: Vec<String> = ranges.iter().map(|range| format!("{} to {}", range.first, range.last)).collect();
        return Err(Problem::missing("index", format!("{index}; array {id} has {}", told.join(", "))));
    };
    Ok(jobs::told(&asked.calls, &jobs::found(&asked.calls, id + 1 + place).await?).await)
}

/// How many tasks come before the one with this index.
pub(crate) fn place_of(ranges: &[v1::IndexRange], index: u32) -> Option<u64> {
    let at = ranges.iter().position(|range| (range.first..=range.last).contains(&index))?;
    let before: u64 = ranges[..at].iter().map(|range| u64::from(range.last - range.first) + 1).sum();
    Some(before + u64::from(index - ranges[at].first))
}

#[derive(Debug, Deserialize)]
struct Cancel {
    indexes: Vec<(u32, u32)>,
}

pub(crate) async fn cancel(asked: &Asked) -> Result<Response<Body>, Problem> {
    let (Wanted { id, .. }, Cancel { indexes }) = (asked.parameters()?, asked.body()?);
    if let Some((first, last)) = indexes.iter().find(|(first, last)| first > last) {
        return Err(Problem::of_field("indexes", format!("[{first}, {last}]; the first is at most the last")));
    }
    asked.calls.needs_level_2(&["cancel-tasks"]).await?;
    let ranges = indexes.into_iter().map(|(first, last)| v1::IndexRange { first, last }).collect();
    let (request_id, user) = (asked.request_id()?, asked.user.clone());
    let request = v1::CancelTasksRequest { request_id, array_job_id: id, ranges, user };
    let call = |calls: Calls| {
        let request = request.clone();
        async move { calls.jobs().cancel_tasks(request).await }
    };
    asked.calls.change(call).await?;
    Ok(answer::done())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_are_counted_through_the_ranges() {
        let ranges = [(3, 5), (10, 10), (20, 29)].map(|(first, last)| v1::IndexRange { first, last });
        assert_eq!([3, 5, 10, 21, 6].map(|index| place_of(&ranges, index)), [Some(0), Some(2), Some(3), Some(5), None]);
    }
}
