//! Encodes and decodes the rows of the buckets `auth`, `authUsers` and `authRoles`, in etcd's format.

use std::ops::Bound;

use bytes::Bytes;
use detcd_core::apply::Write;
use detcd_core::auth::{AuthStore, AuthWrite, Role, User};
use detcd_core::command::{Permission, PermissionKind};
use detcd_proto::authpb;
use prost::Message as _;

use super::backend::{Backend, ScanRange, Visit};
use super::buckets::{self, Bucket};
use crate::fault::Fault;

/// Encodes a write as a row. A row without a value is a deletion. `None` if the write is not persisted.
#[must_use]
pub fn row(write: &AuthWrite) -> Option<(Bucket, Bytes, Option<Bytes>)> {
    let key = |name: &str| Bytes::copy_from_slice(name.as_bytes());
    Some(match write {
        AuthWrite::Enabled(is_enabled) => {
            let value = if *is_enabled { &[1] } else { &[0] };
            (Bucket::Auth, Bytes::from_static(buckets::AUTH_ENABLED), Some(Bytes::from_static(value)))
        }
        AuthWrite::Revision(revision) => {
            let value = Bytes::copy_from_slice(&revision.to_be_bytes());
            (Bucket::Auth, Bytes::from_static(buckets::AUTH_REVISION), Some(value))
        }
        AuthWrite::User(user) => (Bucket::AuthUsers, key(&user.name), Some(encode_user(user))),
        AuthWrite::UserRemoved(name) => (Bucket::AuthUsers, key(name), None),
        AuthWrite::Role(role) => (Bucket::AuthRoles, key(&role.name), Some(encode_role(role))),
        AuthWrite::RoleRemoved(name) => (Bucket::AuthRoles, key(name), None),
        AuthWrite::TokenIssued { .. } | AuthWrite::TokensInvalidated(_) => return None,
    })
}

/// Decodes a row.
///
/// # Errors
/// A description of why the row is invalid.
pub fn parse(bucket: Bucket, key: &[u8], value: &[u8]) -> Result<AuthWrite, String> {
    match (bucket, key) {
        (Bucket::Auth, buckets::AUTH_ENABLED) => Ok(AuthWrite::Enabled(value == [1])),
        (Bucket::Auth, buckets::AUTH_REVISION) => {
            let bytes = value.try_into().map_err(|_| "not eight bytes".to_owned())?;
            Ok(AuthWrite::Revision(u64::from_be_bytes(bytes)))
        }
        (Bucket::AuthUsers, name) => {
            let user = decode_user(value)?;
            if user.name.as_bytes() == name { Ok(AuthWrite::User(user)) } else { Err("user name mismatch".to_owned()) }
        }
        (Bucket::AuthRoles, name) => {
            let role = decode_role(value)?;
            if role.name.as_bytes() == name { Ok(AuthWrite::Role(role)) } else { Err("role name mismatch".to_owned()) }
        }
        _ => Err("unknown key".to_owned()),
    }
}

/// Loads the auth store at startup.
pub(super) fn load<B: Backend>(backend: &B) -> Result<AuthStore, Fault> {
    let mut store = AuthStore::default();
    let mut failure = None;
    for bucket in [Bucket::Auth, Bucket::AuthUsers, Bucket::AuthRoles] {
        let all = ScanRange { bucket, start: Bound::Unbounded, end: Bound::Unbounded };
        backend.scan(all, &mut |key, value| match parse(bucket, key, value) {
            Ok(write) => {
                store.on_write(&Write::Auth(write));
                Visit::Continue
            }
            Err(cause) => {
                failure = Some(format!("table {}, row {}: {cause}", bucket.name(), key.escape_ascii()));
                Visit::Stop
            }
        })?;
    }
    failure.map_or(Ok(store), |cause| Err(Fault::store_corrupt(cause)))
}

pub(super) fn encode_user(user: &User) -> Bytes {
    let row = authpb::User {
        name: Bytes::copy_from_slice(user.name.as_bytes()),
        password: user.password.clone(),
        roles: user.roles.clone(),
        options: user.no_password.map(|no_password| authpb::UserAddOptions { no_password }),
    };
    row.encode_to_vec().into()
}

fn decode_user(value: &[u8]) -> Result<User, String> {
    let row = authpb::User::decode(value).map_err(|error| error.to_string())?;
    let no_password = row.options.map(|options| options.no_password);
    Ok(User { name: utf8_name(&row.name)?, password: row.password, roles: row.roles, no_password })
}

pub(super) fn encode_role(role: &Role) -> Bytes {
    let permission = |permission: &Permission| authpb::Permission {
        perm_type: permission.kind.number(),
        key: permission.key.clone(),
        range_end: permission.range_end.clone(),
    };
    let name = Bytes::copy_from_slice(role.name.as_bytes());
    authpb::Role { name, key_permission: role.permissions.iter().map(permission).collect() }.encode_to_vec().into()
}

fn decode_role(value: &[u8]) -> Result<Role, String> {
    let row = authpb::Role::decode(value).map_err(|error| error.to_string())?;
    let permission = |permission: authpb::Permission| Permission {
        kind: PermissionKind::from_number(permission.perm_type),
        key: permission.key,
        range_end: permission.range_end,
    };
    Ok(Role { name: utf8_name(&row.name)?, permissions: row.key_permission.into_iter().map(permission).collect() })
}

fn utf8_name(name: &[u8]) -> Result<String, String> {
    std::str::from_utf8(name).map(str::to_owned).map_err(|_| "name is not valid UTF-8".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_rows_round_trip_in_etcd_format() {
        let permission = Permission { kind: PermissionKind::Write, key: "a".into(), range_end: Bytes::new() };
        let user = User { name: "u".into(), password: "$2".into(), roles: vec!["r".into()], no_password: Some(false) };
        for (write, bytes) in [
            (AuthWrite::Enabled(true), &[1][..]),
            (AuthWrite::Enabled(false), &[0]),
            (AuthWrite::Revision(7), &[0, 0, 0, 0, 0, 0, 0, 7]),
            // As in etcd, the options are encoded even if `no_password` is false.
            (AuthWrite::User(user), b"\x0a\x01u\x12\x02$2\x1a\x01r\x22\x00"),
            (AuthWrite::User(User { name: "u".into(), ..User::default() }), b"\x0a\x01u"),
            (
                AuthWrite::Role(Role { name: "r".into(), permissions: vec![permission] }),
                b"\x0a\x01r\x12\x05\x08\x01\x12\x01a",
            ),
        ] {
            let (bucket, key, value) = row(&write).expect("the write is persisted");
            assert_eq!(value.as_deref(), Some(bytes), "{write:?}");
            assert_eq!(parse(bucket, &key, bytes), Ok(write));
        }
        for (bucket, key, value) in [
            (Bucket::Auth, &b"authRevision"[..], &b"7"[..]),
            (Bucket::Auth, b"other", b""),
            (Bucket::AuthUsers, b"v", b"\x0a\x01u"),
            (Bucket::AuthRoles, b"v", b"\x0a\x01r"),
            (Bucket::AuthUsers, b"\xff", b"\x0a\x01\xff"),
            (Bucket::AuthRoles, b"r", b"\x0a"),
        ] {
            assert!(parse(bucket, key, value).is_err(), "{key:?}");
        }
    }
}
