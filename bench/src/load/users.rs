//! Enables authentication on a server and obtains tokens for clients.

use std::net::SocketAddr;

use bytes::Bytes;
use detcd_proto::authpb::Permission;
use detcd_proto::authpb::permission::Type;
use detcd_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, AuthenticateResponse,
};
use prost::Message;

use super::access::Access;
use super::client::{Answer, Caller};
use super::requests::{KEY_PREFIX, KEY_PREFIX_END, WrongReply};
use super::run::LoadError;

pub(super) const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// `ROOT` has all permissions; `USER` can read and write the generator's keys.
const ROOT: &str = "root";
pub(super) const USER: &str = "bench";
const PASSWORD: &str = "secret";

/// Enables authentication on a server that has no users yet. Returns client settings with the benchmark user's token.
pub async fn guard(server: SocketAddr, access: &Access) -> Result<Access, LoadError> {
    let mut caller = Caller::connect_as(server, access).await?;
    let permission =
        Permission { perm_type: Type::Readwrite as i32, key: KEY_PREFIX.into(), range_end: KEY_PREFIX_END.into() };
    for name in [ROOT, USER] {
        let role = AuthRoleAddRequest { name: name.to_owned() };
        ask(&mut caller, "RoleAdd", &role).await?;
        let user = AuthUserAddRequest { name: name.to_owned(), password: PASSWORD.to_owned(), ..Default::default() };
        ask(&mut caller, "UserAdd", &user).await?;
        let grant = AuthUserGrantRoleRequest { user: name.to_owned(), role: name.to_owned() };
        ask(&mut caller, "UserGrantRole", &grant).await?;
    }
    let grant = AuthRoleGrantPermissionRequest { name: USER.to_owned(), perm: Some(permission) };
    ask(&mut caller, "RoleGrantPermission", &grant).await?;
    ask(&mut caller, "AuthEnable", &AuthEnableRequest {}).await?;
    log_in(server, access, USER).await
}

async fn log_in(server: SocketAddr, access: &Access, name: &str) -> Result<Access, LoadError> {
    let mut caller = Caller::connect_as(server, access).await?;
    let request = AuthenticateRequest { name: name.to_owned(), password: PASSWORD.to_owned() };
    let answer = ask(&mut caller, "Authenticate", &request).await?;
    let token = AuthenticateResponse::decode(answer).map_err(WrongReply::from)?.token;
    access.with_token(&token).map_err(|_| LoadError::Ended(format!("a token that is no text: {token:?}")))
}

async fn ask(caller: &mut Caller, method: &str, message: &impl Message) -> Result<Bytes, LoadError> {
    match caller.ask(&format!("/etcdserverpb.Auth/{method}"), message).await? {
        Answer::Message(message) => Ok(message),
        Answer::Refused(refusal) => Err(LoadError::Refused { count: 1, refusal }),
    }
}
