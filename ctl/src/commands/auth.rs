//! The `auth` command.

use clap::Subcommand;
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;

use super::Context;
use crate::client::Client;
use crate::failure::Outcome;
use crate::output::print_line;

/// The name of both the superuser and its role.
pub(super) const ROOT: &str = "root";

/// Enables or disables authentication.
#[derive(Subcommand)]
pub(super) enum Auth {
    /// Enables authentication and role-based access control. Requires a root user, who is granted the root role.
    Enable,
    /// Disables authentication, which gives every client full access.
    Disable,
    /// Prints whether authentication is enabled.
    Status,
}

impl Auth {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        match self {
            Self::Enable => {
                match client.call(pb::AuthEnableRequest {}).await {
                    Err(error) if error.is(Rejected::RootRoleNotExist) => grant_root_role_and_enable(&client).await?,
                    result => result.map(drop)?,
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
                context.printer.output().line(lines).message(&status).print()
            }
        }
    }
}

async fn grant_root_role_and_enable(client: &Client) -> Outcome {
    match client.call(pb::AuthRoleAddRequest { name: ROOT.into() }).await {
        Err(error) if !error.is(Rejected::RoleAlreadyExist) => return Err(error.into()),
        Ok(_) | Err(_) => {}
    }
    client.call(pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() }).await?;
    client.call(pb::AuthEnableRequest {}).await?;
    Ok(())
}
