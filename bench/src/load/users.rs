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
use super::client::{Caller, Response};
use super::requests::{KEY_PREFIX, KEY_PREFIX_END, WrongReply};
use super::run::LoadError;

pub(super) const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// `ROOT` has all permissions; `USER` can read and write the generator's keys.
const ROOT: &str = "root";
pub(super) const USER: &str = "bench";
const PASSWORD: &str = "secret";

/// Enables authentication on a server that has no users yet. Returns client settings with the benchmark user's token.
pub async fn enable_auth(server: SocketAddr, access: &Access) -> Result<Access, LoadError> {
    let mut caller = Caller::connect_as(server, access).await?;
    let permission =
        Permission { perm_type: Type::Readwrite as i32, key: KEY_PREFIX.into(), range_end: KEY_PREFIX_END.into() };
    for name in [ROOT, USER] {
        let role = AuthRoleAddRequest { name: name.to_owned() };
        auth_call(&mut caller, "RoleAdd", &role).await?;
        let user = AuthUserAddRequest { name: name.to_owned(), password: PASSWORD.to_owned(), ..Default::default() };
        auth_call(&mut caller, "UserAdd", &user).await?;
        let grant = AuthUserGrantRoleRequest { user: name.to_owned(), role: name.to_owned() };
        auth_call(&mut caller, "UserGrantRole", &grant).await?;
    }
    let grant = AuthRoleGrantPermissionRequest { name: USER.to_owned(), perm: Some(permission) };
    auth_call(&mut caller, "RoleGrantPermission", &grant).await?;
    auth_call(&mut caller, "AuthEnable", &AuthEnableRequest {}).await?;
    log_in(server, access, USER).await
}

async fn log_in(server: SocketAddr, access: &Access, name: &str) -> Result<Access, LoadError> {
    let mut caller = Caller::connect_as(server, access).await?;
    let request = AuthenticateRequest { name: name.to_owned(), password: PASSWORD.to_owned() };
    let response = auth_call(&mut caller, "Authenticate", &request).await?;
    let token = AuthenticateResponse::decode(response).map_err(WrongReply::from)?.token;
    access.with_token(&token).map_err(|_| LoadError::Aborted(format!("token is not a valid header value: {token:?}")))
}

async fn auth_call(caller: &mut Caller, method: &str, message: &impl Message) -> Result<Bytes, LoadError> {
    match caller.unary(&format!("/etcdserverpb.Auth/{method}"), message).await? {
        Response::Message(message) => Ok(message),
        Response::Refused(refusal) => Err(LoadError::Refused { count: 1, refusal }),
    }
}
