//! The `user` command.

use clap::{Args, Subcommand};
use detcd_proto::authpb::UserAddOptions;
use detcd_proto::etcdserverpb as pb;

use super::globals::non_empty;
use super::role::{self, send_auth_change};
use super::{Context, input};
use crate::failure::{Exit, Outcome};
use crate::output::print_line;
use crate::text::eprint_line;

/// Manages users, their passwords and their roles.
#[derive(Subcommand)]
pub(super) enum User {
    /// Creates a user.
    Add(NewUser),
    /// Deletes a user.
    Delete { name: String },
    /// Lists the roles of a user.
    Get {
        name: String,
        /// Also lists the permissions of each role.
        #[arg(long)]
        detail: bool,
    },
    /// Lists all users.
    List,
    /// Changes the password of a user.
    Passwd {
        name: String,
        #[command(flatten)]
        input: PasswordInput,
    },
    /// Grants a role to a user.
    GrantRole { name: String, role: String },
    /// Revokes a role from a user.
    RevokeRole { name: String, role: String },
}

#[derive(Args)]
pub(super) struct NewUser {
    /// NAME, or NAME:PASSWORD.
    name: String,
    /// Password of the new user. With this flag, NAME may contain a colon.
    #[arg(long, value_name = "PASSWORD")]
    new_user_password: Option<String>,
    /// Creates a user without a password, who can authenticate only with a client certificate.
    #[arg(long)]
    no_password: bool,
    #[command(flatten)]
    input: PasswordInput,
}

#[derive(Args)]
pub(super) struct PasswordInput {
    /// If false, reads the password from the first word of stdin instead of prompting.
    #[arg(long, default_value = "true")]
    interactive: bool,
}

impl User {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        match self {
            Self::Add(new_user) => {
                let request = new_user.request()?;
                send_auth_change(context, format!("User {} created", request.name), request, |response| response.header)
                    .await
            }
            Self::Delete { name } => {
                send_auth_change(
                    context,
                    format!("User {name} deleted"),
                    pb::AuthUserDeleteRequest { name },
                    |response| response.header,
                )
                .await
            }
            Self::Get { name, detail } => get(context, name, detail).await,
            Self::List => {
                let list = context.client().await?.call_no_default_timeout(pb::AuthUserListRequest {}).await?;
                context
                    .printer
                    .output()
                    .simple(|out| list.users.iter().for_each(|user| out.line(user)))
                    .message(&list)
                    .print()
            }
            Self::Passwd { name, input } => {
                let request =
                    pb::AuthUserChangePasswordRequest { password: input.read(&name)?, name, ..Default::default() };
                send_auth_change(context, "Password updated", request, |response| response.header).await
            }
            Self::GrantRole { name, role } => {
                let line = format!("Role {role} is granted to user {name}");
                send_auth_change(context, line, pb::AuthUserGrantRoleRequest { user: name, role }, |response| {
                    response.header
                })
                .await
            }
            Self::RevokeRole { name, role } => {
                let line = format!("Role {role} is revoked from user {name}");
                send_auth_change(context, line, pb::AuthUserRevokeRoleRequest { name, role }, |response| {
                    response.header
                })
                .await
            }
        }
    }
}

impl NewUser {
    fn request(self) -> Outcome<pb::AuthUserAddRequest> {
        let (password, name) = match (non_empty(self.new_user_password), self.name.split_once(':')) {
            _ if self.no_password => (String::new(), self.name),
            (Some(password), _) => (password, self.name),
            (None, Some(("", _))) => return Err(Exit::BAD_ARGUMENTS.with_message("empty user name is not allowed")),
            (None, Some((name, password))) => (password.to_owned(), name.to_owned()),
            (None, None) => (self.input.read(&self.name)?, self.name),
        };
        let options = Some(UserAddOptions { no_password: self.no_password });
        Ok(pb::AuthUserAddRequest { name, password, options, ..Default::default() })
    }
}

impl PasswordInput {
    fn read(&self, user: &str) -> Outcome<String> {
        if !self.interactive {
            let line = input::text_line()?;
            let word = line.split_whitespace().next().unwrap_or_default();
            if word.is_empty() {
                eprint_line("Warning: the password is empty");
            } else if word != line {
                eprint_line("Warning: only the first word of the input is used as the password");
            }
            return Ok(word.to_owned());
        }
        let password = input::password(&format!("Password of {user}: "))?;
        if password.is_empty() {
            return Err(Exit::BAD_ARGUMENTS.with_message("empty password"));
        }
        if password != input::password(&format!("Type password of {user} again for confirmation: "))? {
            return Err(Exit::BAD_ARGUMENTS.with_message("given passwords are different"));
        }
        Ok(password)
    }
}

async fn get(context: &Context, name: String, is_detailed: bool) -> Outcome {
    let client = context.client().await?;
    let heading = format!("User: {name}");
    let user = client.call_no_default_timeout(pb::AuthUserGetRequest { name }).await?;
    if !is_detailed {
        let roles = user.roles.iter().fold("Roles:".to_owned(), |line, role| line + " " + role);
        return context.printer.output().line(format!("{heading}\n{roles}")).message(&user).print();
    }
    print_line(heading)?;
    for name in &user.roles {
        print_line("")?;
        role::get(&client, context.printer, name).await?;
    }
    Ok(())
}
