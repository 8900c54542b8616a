//! `auth`.

use clap::Subcommand;
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;

use super::Context;
use crate::client::Client;
use crate::failure::Outcome;
use crate::output::print_line;

/// The user and the role that may do everything.
pub(super) const ROOT: &str = "root";

/// Switches authentication on and off.
#[derive(Subcommand)]
pub(super) enum Auth {
    /// From now on clients may do only what their roles allow. Needs a user root, who gets the role root.
    Enable,
    /// From now on everybody may do everything.
    Disable,
    /// Tells whether it is on.
    Status,
}

impl Auth {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        match self {
            Self::Enable => {
                match client.call(pb::AuthEnableRequest {}).await {
                    Err(error) if error.is(Rejected::RootRoleNotExist) => enable_with_role(&client).await?,
                    enabled => enabled.map(drop)?,
                }
                print_line("Authentication Enabled")
            }
            Self::Disable => {
                client.call(pb::AuthDisableRequest {}).await?;
                print_line("Authentication Disabled")
            }
            Self::Status => {
                let status = client.call(pb::AuthStatusRequest {}).await?;
                let lines =
                    format!("Authentication Status: {}\nAuthRevision: {}", status.enabled, status.auth_revision);
                context.printer.answer().line(lines).message(&status).print()
            }
        }
    }
}

async fn enable_with_role(client: &Client) -> Outcome {
    match client.call(pb::AuthRoleAddRequest { name: ROOT.into() }).await {
        Err(error) if !error.is(Rejected::RoleAlreadyExist) => return Err(error.into()),
        Ok(_) | Err(_) => {}
    }
    client.call(pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() }).await?;
    client.call(pb::AuthEnableRequest {}).await?;
    Ok(())
}
