//! The `role` command.

use clap::Subcommand;
use detcd_proto::authpb::Permission;
use detcd_proto::authpb::permission::Type;
use detcd_proto::etcdserverpb as pb;

use super::Context;
use super::auth::ROOT;
use super::key_range::KeyRange;
use crate::client::Client;
use crate::client::keys::{ZERO, prefix_range};
use crate::client::rpc::Rpc;
use crate::failure::{Exit, Outcome};
use crate::output::json::HasSchema;
use crate::output::{Lines, Printer};
use crate::text::quoted;

/// Manages roles and their key permissions.
#[derive(Subcommand)]
pub(super) enum Role {
    /// Creates a role with no permissions.
    Add { role: String },
    /// Deletes a role.
    Delete { role: String },
    /// Lists the permissions of a role.
    Get { role: String },
    /// Lists all roles.
    List,
    /// Grants a role permission to read or write keys.
    GrantPermission {
        role: String,
        /// Permission type: read, write or readwrite.
        access: String,
        #[command(flatten)]
        keys: KeyRange,
    },
    /// Revokes a permission. Specify the same key range as when it was granted.
    RevokePermission {
        role: String,
        #[command(flatten)]
        keys: KeyRange,
    },
}

impl Role {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        match self {
            Self::Add { role } => {
                send_auth_change(
                    context,
                    format!("Role {role} created"),
                    pb::AuthRoleAddRequest { name: role },
                    |response| response.header,
                )
                .await
            }
            Self::Delete { role } => {
                send_auth_change(
                    context,
                    format!("Role {role} deleted"),
                    pb::AuthRoleDeleteRequest { role },
                    |response| response.header,
                )
                .await
            }
            Self::Get { role } => get(&context.client().await?, context.printer, &role).await,
            Self::List => list(context).await,
            Self::GrantPermission { role, access, keys } => {
                let access = Type::from_str_name(&access.to_uppercase()).ok_or_else(|| {
                    Exit::BAD_ARGUMENTS
                        .with_message(format!("invalid permission type: {access}"))
                        .hint("use read, write or readwrite")
                })?;
                let ((key, range_end), line) = (keys.resolve()?, format!("Role {role} updated"));
                let perm = Some(Permission { perm_type: access.into(), key: key.max(ZERO), range_end });
                send_auth_change(context, line, pb::AuthRoleGrantPermissionRequest { name: role, perm }, |response| {
                    response.header
                })
                .await
            }
            Self::RevokePermission { role, keys } => {
                let (key, range_end) = keys.resolve()?;
                let label: &[u8] = if range_end.is_empty() { b"Permission of key " } else { b"Permission of range " };
                let line = [label, &format_range(&keys.key.0, &range_end), b" is revoked from role ", role.as_bytes()]
                    .concat();
                let request = pb::AuthRoleRevokePermissionRequest { role, key: key.max(ZERO), range_end };
                send_auth_change(context, line, request, |response| response.header).await
            }
        }
    }
}

/// Sends a user or role mutation, whose response holds only a header, and prints `line`.
pub(super) async fn send_auth_change<R: Rpc<Response: HasSchema>>(
    context: &Context,
    line: impl AsRef<[u8]>,
    request: R,
    header: fn(&R::Response) -> Option<pb::ResponseHeader>,
) -> Outcome {
    let response = context.client().await?.call_no_default_timeout(request).await?;
    context.printer.output().line(line).fields(|out| out.header(header(&response))).message(&response).print()
}

async fn list(context: &Context) -> Outcome {
    let list = context.client().await?.call_no_default_timeout(pb::AuthRoleListRequest {}).await?;
    let output = context.printer.output().fields(|out| {
        out.header(list.header);
        out.line(&list.roles.iter().fold("\"Roles\" :".to_owned(), |line, role| line + " " + &quoted(role)));
    });
    output.simple(|out| list.roles.iter().for_each(|role| out.line(role))).message(&list).print()
}

pub(super) async fn get(client: &Client, printer: Printer, name: &str) -> Outcome {
    let role = client.call_no_default_timeout(pb::AuthRoleGetRequest { role: name.into() }).await?;
    let output = printer.output().fields(|out| {
        out.header(role.header);
        for permission in &role.perm {
            out.plain("PermType", format!(" {}", permission.perm_type().as_str_name()));
            out.quoted("Key", &permission.key);
            out.quoted("RangeEnd", &permission.range_end);
        }
    });
    output.simple(|out| simple(out, name, &role.perm)).message(&role).print()
}

fn simple(out: &mut Lines, name: &str, permissions: &[Permission]) {
    out.line(format!("Role {name}"));
    for (title, excluded) in [("KV Read:", Type::Write), ("KV Write:", Type::Read)] {
        out.line(title);
        if name == ROOT && permissions.is_empty() {
            out.line("\t[, <open ended>");
        }
        for Permission { key, range_end, .. } in
            permissions.iter().filter(|permission| permission.perm_type() != excluded)
        {
            let is_prefix = !key.is_empty() && prefix_range(key).1 == range_end;
            let prefix = if is_prefix { [b" (prefix ", &key[..], b")"].concat() } else { Vec::new() };
            out.line([b"\t".to_vec(), format_range(key, range_end), prefix].concat());
        }
    }
}

fn format_range(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    match range_end {
        b"" => key.to_vec(),
        b"\0" => [b"[", key, b", <open ended>"].concat(),
        _ => [b"[", key, b", ", range_end, b")"].concat(),
    }
}
