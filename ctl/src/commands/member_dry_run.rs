//! `member add --dry-run` and `member remove --dry-run`: the effect of a change on quorum and fault tolerance.

use detcd_core::membership::reconfig::quorum;
use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;
use serde::Serialize;

use super::Context;
use crate::client::endpoint::Endpoint;
use crate::failure::{Exit, Outcome};

pub(super) enum Change {
    Add { peer_urls: Vec<String>, is_learner: bool },
    Remove(u64),
}

/// The voters at one stage of a change.
#[derive(Serialize)]
struct Stage {
    stage: &'static str,
    voters: usize,
    reachable: usize,
    quorum: usize,
    /// How many more voters may fail. `None` without quorum.
    fault_tolerance: Option<usize>,
}

impl Stage {
    const fn new(stage: &'static str, voters: usize, reachable: usize) -> Self {
        Self {
            stage,
            voters,
            reachable,
            quorum: quorum(voters),
            fault_tolerance: reachable.checked_sub(quorum(voters)),
        }
    }

    fn line(&self) -> String {
        let Self { stage, voters, reachable, quorum, fault_tolerance } = self;
        let verdict =
            fault_tolerance.map_or_else(|| "NO QUORUM".to_owned(), |count| format!("fault tolerance {count}"));
        format!("{stage}: {reachable} of {voters} voters reachable, quorum {quorum}, {verdict}")
    }
}

pub(super) async fn run(context: &Context, change: Change) -> Outcome {
    let members = context.client().await?.call(pb::MemberListRequest { linearizable: false }).await?.members;
    let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
    let probes = voters.iter().map(async |voter| (!is_reachable(context, voter).await).then_some(voter.id));
    let down: Vec<u64> = join_all(probes).await.into_iter().flatten().collect();
    let stages = stages(&members, &down, &change)?;
    let down: Vec<String> = down.iter().map(|id| format!("{id:x}")).collect();
    let output = context.printer.output().simple(|out| {
        stages.iter().for_each(|stage| out.line(stage.line()));
        down.iter().for_each(|id| out.line(format!("Voter {id} does not respond at its client URLs")));
        out.line("Dry run: the membership is unchanged");
    });
    output.json(|| serde_json::json!({ "stages": stages, "unreachable": down }).to_string()).print()?;
    if stages.iter().any(|stage| stage.fault_tolerance.is_none()) {
        let remedy = if stages[0].fault_tolerance.is_none() {
            "start the unreachable voters, or recover from quorum loss with --force-new-cluster"
        } else {
            "start or remove unreachable voters first, and add members with --learner"
        };
        return Err(Exit::ERROR.with_message(format!("the cluster would have no quorum: {remedy}")));
    }
    Ok(())
}

fn stages(members: &[pb::Member], down: &[u64], change: &Change) -> Outcome<Vec<Stage>> {
    let without = |stage, removed: Option<u64>| {
        let voters = members.iter().filter(|member| !member.is_learner && Some(member.id) != removed);
        Stage::new(stage, voters.clone().count(), voters.filter(|voter| !down.contains(&voter.id)).count())
    };
    let now @ Stage { voters, reachable, .. } = without("Now", None);
    match change {
        Change::Remove(id) if members.iter().all(|member| member.id != *id) => {
            Err(Exit::ERROR.with_message(format!("member {id:x} not found: see member list")))
        }
        Change::Remove(id) => Ok(vec![now, without("After the removal", Some(*id))]),
        Change::Add { peer_urls, is_learner } => {
            if let Some(url) = members.iter().flat_map(|member| &member.peer_ur_ls).find(|url| peer_urls.contains(url))
            {
                return Err(
                    Exit::ERROR.with_message(format!("a member already has the peer URL {url}: remove it first"))
                );
            }
            let (until, after) =
                if *is_learner { ("As a learner", "After promotion") } else { ("Until it starts", "After it starts") };
            let until = Stage::new(until, voters + usize::from(!is_learner), reachable);
            Ok(vec![now, until, Stage::new(after, voters + 1, reachable + 1)])
        }
    }
}

async fn is_reachable(context: &Context, member: &pb::Member) -> bool {
    let responder = async |url: &String| {
        let client = context.client_for(&Endpoint::parse(url).ok()?).await.ok()?;
        Some(client.call(pb::StatusRequest {}).await.ok()?.header?.member_id)
    };
    join_all(member.client_ur_ls.iter().map(responder)).await.contains(&Some(member.id))
}
