//! The operators' service for tenants, priorities, the planner's policy, licenses and partitions.

use std::collections::{BTreeMap, HashMap};

use api_model::request::kept_fields::KeepsFields;
use proto::v1;
use statemachine::command::Command;
use statemachine::record::{License, Partition, Priority};
use statemachine::tenants::budget::Balance;
use statemachine::tenants::quota::{Share, Tenant};
use statemachine::{GpuTypeId, RequestId, State, TenantId};
use tonic::{Request, Response, Status};

use super::change_log::Author;
use super::settings::{
    check_gpu_sizes, check_wildcard, partition, policy_reply, set_policy, set_priority, set_tenant, tenant_reply,
};
use super::{exceeding_jobs, site};
use crate::api::Api;
use crate::api::jobs::view;
use crate::api::requests::{self, request_id};

#[tonic::async_trait]
impl v1::tenants_server::Tenants for Api {
    async fn set_tenant(&self, request: Request<v1::SetTenantRequest>) -> Result<Response<v1::SetTenantReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = request_id(&request.request_id)?;
        let set = set_tenant(request)?;
        self.replica.with_state(|state| check_wildcard(state, &set))?;
        self.replica.with_state(|state| check_gpu_sizes(state, &set))?;
        let exceeding = self.change_limits(&author, id, Command::SetTenant(Box::new(set))).await?;
        Ok(Response::new(v1::SetTenantReply { exceeding }))
    }

    async fn remove_tenant(
        &self,
        request: Request<v1::RemoveTenantRequest>,
    ) -> Result<Response<v1::RemoveTenantReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = request_id(&request.request_id)?;
        self.commit_operator_change(&author, id, Command::RemoveTenant { name: request.name }).await?;
        Ok(Response::new(v1::RemoveTenantReply {}))
    }

    async fn list_tenants(
        &self,
        request: Request<v1::ListTenantsRequest>,
    ) -> Result<Response<v1::ListTenantsReply>, Status> {
        let state = self.read(request.get_ref().read).await?;
        let half_life_ms = state.meta.settings.usage_half_life_ms;
        let closed_by_default = state.is_closed_by_default();
        Ok(Response::new(v1::ListTenantsReply { tenants: tree(&state), half_life_ms, closed_by_default }))
    }

    async fn set_priority(
        &self,
        request: Request<v1::SetPriorityRequest>,
    ) -> Result<Response<v1::SetPriorityReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = request_id(&request.request_id)?;
        let mut class = request.priority.unwrap_or_default();
        let _turn = self.settings_turn.lock().await;
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let present = state.priorities.get(&class.name).map(|present| show_priority(&state, &class.name, present));
        keep_fields(&mut class, &request.keep, present)?;
        let set = set_priority(class, request.create);
        self.commit_operator_change(&author, id, Command::SetPriority(set)).await?;
        Ok(Response::new(v1::SetPriorityReply {}))
    }

    async fn remove_priority(
        &self,
        request: Request<v1::RemovePriorityRequest>,
    ) -> Result<Response<v1::RemovePriorityReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = request_id(&request.request_id)?;
        self.commit_operator_change(&author, id, Command::RemovePriority { name: request.name }).await?;
        Ok(Response::new(v1::RemovePriorityReply {}))
    }

    async fn list_priorities(
        &self,
        request: Request<v1::ListPrioritiesRequest>,
    ) -> Result<Response<v1::ListPrioritiesReply>, Status> {
        let state = self.read(request.get_ref().read).await?;
        let mut priorities: Vec<_> =
            state.priorities.iter().map(|(name, class)| show_priority(&state, name, class)).collect();
        priorities.sort_by_key(|class| std::cmp::Reverse(class.value));
        Ok(Response::new(v1::ListPrioritiesReply { priorities }))
    }

    async fn set_policy(&self, request: Request<v1::SetPolicyRequest>) -> Result<Response<v1::SetPolicyReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = request_id(&request.request_id)?;
        let set = set_policy(request)?;
        let exceeding = self.change_limits(&author, id, Command::SetPolicy(Box::new(set))).await?;
        Ok(Response::new(v1::SetPolicyReply { exceeding }))
    }

    async fn get_policy(&self, request: Request<v1::GetPolicyRequest>) -> Result<Response<v1::Policy>, Status> {
        let state = self.read(request.get_ref().read).await?;
        Ok(Response::new(policy_reply(&state)))
    }

    async fn set_license(
        &self,
        request: Request<v1::SetLicenseRequest>,
    ) -> Result<Response<v1::SetLicenseReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = request_id(&request.request_id)?;
        self.commit_operator_change(&author, id, Command::SetLicense { name: request.name, count: request.count })
            .await?;
        Ok(Response::new(v1::SetLicenseReply {}))
    }

    async fn list_licenses(
        &self,
        request: Request<v1::ListLicensesRequest>,
    ) -> Result<Response<v1::ListLicensesReply>, Status> {
        let state = self.read(request.get_ref().read).await?;
        let shown = |(name, license): (&String, &License)| v1::License {
            name: name.clone(),
            count: license.count,
            held: state.licenses_held(name),
        };
        let licenses = state.meta.licenses.iter().map(shown).collect();
        Ok(Response::new(v1::ListLicensesReply { licenses }))
    }

    async fn set_partition(
        &self,
        request: Request<v1::SetPartitionRequest>,
    ) -> Result<Response<v1::SetPartitionReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = request_id(&request.request_id)?;
        let mut requested = request.partition.unwrap_or_default();
        let name = requested.name.clone();
        let _turn = self.settings_turn.lock().await;
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let present = state.meta.partitions.get(&name).map(|it| site::partition_to_proto((name.clone(), it.clone())));
        keep_fields(&mut requested, &request.keep, present)?;
        let partition = if request.remove { None } else { Some(partition(&requested)?) };
        let exceeding = self.change_limits(&author, id, Command::SetPartition { name, partition }).await?;
        Ok(Response::new(v1::SetPartitionReply { exceeding }))
    }

    async fn list_partitions(
        &self,
        request: Request<v1::ListPartitionsRequest>,
    ) -> Result<Response<v1::ListPartitionsReply>, Status> {
        let state = self.read(request.get_ref().read).await?;
        let with_nodes = request.get_ref().nodes;
        let nodes = |of: &Partition| {
            let nodes = state.nodes.iter().map(|(_, node)| &node.value);
            nodes.filter(|node| with_nodes && of.constraint.holds(node)).map(|node| node.name.clone()).collect()
        };
        let shown = |(name, partition): (&String, &Partition)| v1::Partition {
            nodes: nodes(partition),
            ..site::partition_to_proto((name.clone(), partition.clone()))
        };
        let partitions = state.meta.partitions.iter().map(shown).collect();
        Ok(Response::new(v1::ListPartitionsReply { partitions }))
    }

    async fn list_rules(&self, request: Request<v1::ListRulesRequest>) -> Result<Response<v1::ListRulesReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let user = requests::user(person.as_ref(), &request.user)?;
        let state = self.read(request.read).await?;
        Ok(Response::new(v1::ListRulesReply { rules: super::rules::binding(&state, &user)? }))
    }

    async fn get_site(&self, request: Request<v1::GetSiteRequest>) -> Result<Response<v1::Site>, Status> {
        Ok(Response::new(site::to_proto(self.read(request.get_ref().read).await?.site())))
    }

    async fn apply_site(&self, request: Request<v1::ApplySiteRequest>) -> Result<Response<v1::ApplySiteReply>, Status> {
        site::apply(self, request).await.map(Response::new)
    }
}

impl Api {
    /// Commits a change that can lower a maximum, and returns the waiting jobs that now exceed one.
    async fn change_limits(
        &self,
        author: &Author,
        id: RequestId,
        change: Command,
    ) -> Result<Vec<v1::ExceedingJobs>, Status> {
        let before = self.state_now();
        self.commit_operator_change(author, id, change).await?;
        Ok(exceeding_jobs::after_change(before, self.state_now()).await)
    }
}

/// The caller holds `settings_turn` until it has committed the result, so that no other change is lost.
fn keep_fields<T: KeepsFields + Default>(object: &mut T, fields: &[String], present: Option<T>) -> Result<(), Status> {
    object.keep_fields(fields, &present.unwrap_or_default()).map_err(|unknown| {
        proto::error::invalid_fields(&[("keep".to_owned(), format!("{unknown:.64} is not a field that can be kept"))])
    })
}

fn show_priority(state: &State, name: &str, class: &Priority) -> v1::Priority {
    v1::Priority {
        name: name.to_owned(),
        value: class.value,
        tenants: class.tenants.iter().filter_map(|id| state.listed_tenant_name(*id)).map(str::to_owned).collect(),
        preempts: class.preempts,
        preemptible: class.preemptible,
        across_tenants: class.across_tenants,
    }
}

/// All tenants, parents before their children, and those of one parent by name.
fn tree(state: &State) -> Vec<v1::Tenant> {
    let shares = state.shares();
    let balances = state.balances();
    let mut below: BTreeMap<Option<TenantId>, Vec<(&str, TenantId)>> = BTreeMap::new();
    for (id, tenant) in state.tenants.iter().filter(|(_, tenant)| !tenant.removed) {
        below.entry(tenant.parent).or_default().push((&tenant.name, *id));
    }
    for tenants in below.values_mut() {
        tenants.sort_unstable_by(|left, right| right.cmp(left));
    }
    let mut shown = Vec::new();
    let mut open: Vec<(TenantId, u32)> = Vec::new();
    let push = |open: &mut Vec<(TenantId, u32)>, parent: Option<TenantId>, depth: u32| {
        open.extend(below.get(&parent).into_iter().flatten().map(|(_, id)| (*id, depth)));
    };
    push(&mut open, None, 0);
    while let Some((id, depth)) = open.pop() {
        if let Some(tenant) = state.tenants.get(&id) {
            shown.push(show(state, tenant, depth, shares.get(&id).copied().unwrap_or_default(), balances.get(&id)));
        }
        push(&mut open, Some(id), depth + 1);
    }
    shown
}

fn show(state: &State, tenant: &Tenant, depth: u32, share: Share, balance: Option<&Balance>) -> v1::Tenant {
    let by_type = |counts: &BTreeMap<GpuTypeId, u32>| -> HashMap<String, u32> {
        counts.iter().map(|(gpu_type, count)| (view::gpu_type_name(state, *gpu_type), *count)).collect()
    };
    v1::Tenant {
        depth,
        budget: balance.map(|balance| v1::Budget {
            month: balance.month.text(),
            budget_gpu_ms: balance.budget_ms,
            used_gpu_ms: balance.used_ms,
            committed_gpu_ms: balance.committed_ms,
            balance_gpu_ms: balance.available_ms(),
        }),
        used_gpus: by_type(&tenant.used.gpu_milli.iter().map(|(of, milli)| (*of, milli.div_ceil(1_000))).collect()),
        used_gpu_milli: by_type(&tenant.used.gpu_milli).into_iter().map(|(name, milli)| (name, milli.into())).collect(),
        used_cores: tenant.used.cores,
        used_mem_mib: tenant.used.mem_mib,
        live_jobs: tenant.live_jobs,
        running_jobs: tenant.leases,
        usage_gpu_ms: share.usage.gpu_ms,
        usage_core_ms: share.usage.core_ms,
        fair_ppm: share.fair_ppm,
        used_ppm: share.used_ppm,
        owed_gpu_ms: share.owed_gpu_ms,
        ..tenant_reply(state, tenant)
    }
}
