//! The `alarm` command.

use clap::Subcommand;
use detcd_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;

use super::Context;
use crate::failure::Outcome;

/// Manages alarms, which report a full store or inconsistent members.
#[derive(Subcommand)]
pub(super) enum Alarm {
    /// Lists active alarms.
    List,
    /// Disarms all alarms.
    Disarm,
}

impl Alarm {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let mut response = client.call(pb::AlarmRequest::default()).await?;
        if let Self::Disarm = self {
            for pb::AlarmMember { member_id, alarm } in std::mem::take(&mut response).alarms {
                let request = pb::AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
                response.alarms.extend(client.call(request).await?.alarms);
            }
        }
        let output = context.printer.output().simple(|out| {
            for alarm in &response.alarms {
                let member =
                    if alarm.member_id == 0 { String::new() } else { format!("memberID:{} ", alarm.member_id) };
                out.line(format!("{member}alarm:{}", alarm.alarm().as_str_name()));
            }
        });
        let output = output.fields(|out| {
            out.header(response.header);
            for alarm in &response.alarms {
                out.id("MemberID", alarm.member_id);
                out.plain("AlarmType", alarm.alarm().as_str_name());
                out.line("");
            }
        });
        output.message(&response).print()
    }
}
