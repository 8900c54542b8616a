//! Tests of auth commands and permission checks through apply.

use detcd_core::apply::{Step, Write};
use detcd_core::auth::{AuthStore, AuthWrite, ROOT, User};
use detcd_core::command::{
    AuthCommand, Command, DeleteRangeRequest, Header, LeaseRevokeRequest, Op, Permission, PermissionKind, PutRequest,
    Request, RoleGrantPermission, RoleRevokePermission, TxnRequest, UserAdd, UserChangePassword,
};
use detcd_core::ids::{LeaseId, Ticket};
use detcd_core::reply::{Rejected, Reply};
use detcd_tests::apply::store::{Store, delete, put, range};

fn name(name: &str) -> String {
    name.to_owned()
}

fn add(user: &str) -> AuthCommand {
    AuthCommand::UserAdd(UserAdd { name: name(user), hashed_password: name("c2VjcmV0"), ..UserAdd::default() })
}

fn add_role(role: &str) -> AuthCommand {
    AuthCommand::RoleAdd { name: name(role) }
}

fn grant(user: &str, role: &str) -> AuthCommand {
    AuthCommand::UserGrantRole { user: name(user), role: name(role) }
}

fn revoke(user: &str, role: &str) -> AuthCommand {
    AuthCommand::UserRevokeRole { name: name(user), role: name(role) }
}

fn permission(kind: PermissionKind, key: &'static str, range_end: &'static str) -> Permission {
    Permission { kind, key: key.into(), range_end: range_end.into() }
}

fn allow(role: &str, permission: Permission) -> AuthCommand {
    AuthCommand::RoleGrantPermission(RoleGrantPermission { name: name(role), permission: Some(permission) })
}

fn apply(store: &mut Store, command: AuthCommand) -> Result<Reply, Rejected> {
    store.apply(Command::Auth(command), &[1]).reply
}

/// A request from a user who was authenticated at `auth_revision`.
fn request_from(username: &str, auth_revision: u64, command: Command) -> Request {
    Request { header: Header { id: Ticket(1), username: name(username), auth_revision }, command }
}

/// Each row is a command, its reply, and the auth revision afterwards. The replies were recorded from etcd 3.7.4.
#[test]
fn users_and_roles_are_managed_while_auth_is_disabled() {
    let mut store = Store::default();
    let ok = || Ok(Reply::Empty);
    let read_write = permission(PermissionKind::ReadWrite, "a", "b");
    let from_a = |kind| permission(kind, "a", "");
    for (command, reply, revision) in [
        (AuthCommand::Status, Ok(Reply::AuthStatus { is_enabled: false, revision: 1 }), 0),
        (AuthCommand::Enable, Err(Rejected::RootUserNotExist), 0),
        (AuthCommand::Disable, ok(), 0),
        (
            AuthCommand::Authenticate { name: name("u"), password: name(""), simple_token: name("t") },
            Err(Rejected::AuthNotEnabled),
            0,
        ),
        (add("u"), ok(), 2),
        (add("u"), Err(Rejected::UserAlreadyExist), 2),
        (add(""), Err(Rejected::UserEmpty), 2),
        (add(&"n".repeat(512)), Err(Rejected::InvalidAuthManagement), 2),
        (
            AuthCommand::UserAdd(UserAdd { name: name("x"), hashed_password: name("?"), ..UserAdd::default() }),
            Err(Rejected::NoPasswordUser),
            2,
        ),
        (grant("u", "r"), Err(Rejected::RoleNotFound), 2),
        (grant("x", "r"), Err(Rejected::UserNotFound), 2),
        (add_role("r"), ok(), 3),
        (add_role("r"), Err(Rejected::RoleAlreadyExist), 3),
        (add_role(""), Err(Rejected::RoleEmpty), 3),
        (grant("u", "r"), ok(), 4),
        (grant("u", "r"), ok(), 4),
        // The root role can be granted without being created.
        (grant("u", ROOT), ok(), 5),
        (AuthCommand::UserGet { name: name("u") }, Ok(Reply::Names(vec![name("r"), name(ROOT)])), 5),
        (revoke("u", ROOT), ok(), 6),
        (revoke("u", ROOT), Err(Rejected::RoleNotGranted), 6),
        (allow("r", read_write.clone()), ok(), 7),
        (allow("r", from_a(PermissionKind::Read)), ok(), 8),
        // Only the first permission with this key is compared, so this range is now listed twice.
        (allow("r", from_a(PermissionKind::Write)), ok(), 9),
        (allow("r", permission(PermissionKind::Read, "a", "b")), ok(), 10),
        (allow("r", permission(PermissionKind::Read, "b", "a")), Err(Rejected::InvalidAuthManagement), 10),
        (allow("x", read_write), Err(Rejected::RoleNotFound), 10),
        (
            AuthCommand::RoleGrantPermission(RoleGrantPermission { name: name("r"), permission: None }),
            Err(Rejected::PermissionNotGiven),
            10,
        ),
        (
            AuthCommand::RoleGet { role: name("r") },
            Ok(Reply::Permissions(vec![
                permission(PermissionKind::Read, "a", "b"),
                from_a(PermissionKind::Read),
                from_a(PermissionKind::Write),
            ])),
            10,
        ),
        (
            AuthCommand::RoleRevokePermission(RoleRevokePermission {
                role: name("r"),
                key: "a".into(),
                range_end: "".into(),
            }),
            ok(),
            11,
        ),
        (
            AuthCommand::RoleRevokePermission(RoleRevokePermission {
                role: name("r"),
                key: "a".into(),
                range_end: "".into(),
            }),
            Err(Rejected::PermissionNotGranted),
            11,
        ),
        (AuthCommand::RoleList, Ok(Reply::Names(vec![name("r")])), 11),
        (AuthCommand::RoleDelete { role: name("r") }, ok(), 12),
        (AuthCommand::RoleDelete { role: name("r") }, Err(Rejected::RoleNotFound), 12),
        (AuthCommand::UserGet { name: name("u") }, Ok(Reply::Names(vec![])), 12),
        (AuthCommand::UserList, Ok(Reply::Names(vec![name("u")])), 12),
        (AuthCommand::UserDelete { name: name("u") }, ok(), 13),
        (AuthCommand::UserDelete { name: name("u") }, Err(Rejected::UserNotFound), 13),
    ] {
        assert_eq!(apply(&mut store, command.clone()), reply, "{command:?}");
        assert_eq!(store.auth.revision(), revision, "{command:?}");
    }
    assert_eq!(store.auth.users().count() + store.auth.roles().count(), 0);
}

#[test]
fn passwords_are_stored_as_hashes() {
    let mut store = Store::default();
    let add = |user: &str, no_password, hash: &str| {
        AuthCommand::UserAdd(UserAdd { name: name(user), no_password, hashed_password: name(hash), password: name("") })
    };
    let change = |user: &str, hash: &str| {
        let (password, hashed_password) = (name(""), name(hash));
        AuthCommand::UserChangePassword(UserChangePassword { name: name(user), password, hashed_password })
    };
    for (command, user, password, no_password) in [
        (add("a", None, "c2VjcmV0"), "a", &b"secret"[..], Some(false)),
        (add("b", Some(false), "c2VjcmU="), "b", b"secre", Some(false)),
        (add("c", Some(true), "c2VjcmV0"), "c", b"", Some(true)),
        (change("a", "c2VjcQ=="), "a", b"secq", Some(false)),
        (change("c", "c2VjcmV0"), "c", b"", Some(true)),
    ] {
        assert_eq!(apply(&mut store, command), Ok(Reply::Empty));
        let expected = User { name: name(user), password: password.into(), roles: vec![], no_password };
        assert_eq!(store.auth.user(user), Some(&expected));
    }
    assert_eq!(apply(&mut store, change("x", "c2VjcmV0")), Err(Rejected::UserNotFound));
    assert_eq!(apply(&mut store, change("a", "c2V=")), Ok(Reply::Empty), "Go's decoder accepts this");
    for malformed in ["c2V", "c2Vj=", "c===", "====", "c2Vj cmV0"] {
        assert_eq!(apply(&mut store, change("a", malformed)), Err(Rejected::NoPasswordUser), "{malformed}");
    }
}

/// A store with authentication enabled, at auth revision 7. User `u` may write the keys from `a` to `c`.
fn store_with_auth() -> Store {
    let mut store = Store::default();
    for command in [
        add(ROOT),
        grant(ROOT, ROOT),
        add("u"),
        add_role("r"),
        allow("r", permission(PermissionKind::Write, "a", "c")),
        grant("u", "r"),
        AuthCommand::Enable,
        AuthCommand::Enable,
    ] {
        assert_eq!(apply(&mut store, command), Ok(Reply::Empty));
        if store.auth.is_enabled() {
            break;
        }
    }
    assert_eq!((store.auth.is_enabled(), store.auth.revision()), (true, 7));
    store
}

#[test]
fn commands_are_applied_only_with_permission() {
    let store = store_with_auth();
    let put_key = |key: &str| Command::Put(put(key, "v"));
    let with_prev = |key: &str| Command::Put(PutRequest { prev_kv: true, ..put(key, "v") });
    let delete_range = |prev_kv| Command::DeleteRange(DeleteRangeRequest { prev_kv, ..delete("a", "c") });
    let txn = |op: Op| {
        let inner = TxnRequest { failure: vec![op], ..TxnRequest::default() };
        Command::Txn(TxnRequest { success: vec![Op::Txn(inner)], ..TxnRequest::default() })
    };
    for (user, revision, command, expected_error) in [
        ("u", 7, put_key("a"), None),
        ("u", 7, put_key("c"), Some(Rejected::PermissionDenied)),
        ("u", 6, put_key("a"), Some(Rejected::AuthOldRevision)),
        ("", 0, put_key("a"), Some(Rejected::UserEmpty)),
        ("u", 7, with_prev("a"), Some(Rejected::PermissionDenied)),
        (ROOT, 7, with_prev("z"), None),
        ("u", 7, delete_range(false), None),
        ("u", 7, delete_range(true), Some(Rejected::PermissionDenied)),
        ("u", 7, Command::Range(range("a", "")), Some(Rejected::PermissionDenied)),
        ("u", 7, txn(Op::Put(put("b", "v"))), None),
        ("u", 7, txn(Op::Put(put("d", "v"))), Some(Rejected::PermissionDenied)),
        ("u", 7, txn(Op::Range(range("a", ""))), Some(Rejected::PermissionDenied)),
        ("u", 7, Command::Auth(add("v")), Some(Rejected::PermissionDenied)),
        ("", 0, Command::Auth(AuthCommand::Disable), Some(Rejected::UserEmpty)),
        ("u", 7, Command::Auth(AuthCommand::UserGet { name: name("u") }), None),
        ("u", 7, Command::Auth(AuthCommand::UserGet { name: name(ROOT) }), Some(Rejected::PermissionDenied)),
        ("u", 7, Command::Auth(AuthCommand::RoleGet { role: name("r") }), None),
        ("", 0, Command::Auth(AuthCommand::Status), None),
        (ROOT, 7, Command::Auth(AuthCommand::UserDelete { name: name(ROOT) }), Some(Rejected::InvalidAuthManagement)),
        (ROOT, 7, Command::Auth(AuthCommand::RoleDelete { role: name(ROOT) }), Some(Rejected::InvalidAuthManagement)),
        (ROOT, 7, Command::Auth(revoke(ROOT, ROOT)), Some(Rejected::InvalidAuthManagement)),
    ] {
        let outcome = store.outcome(request_from(user, revision, command.clone()), &[1]);
        assert_eq!(outcome.reply.err(), expected_error, "{user} at {revision}: {command:?}");
        assert!(expected_error.is_none() || outcome.writes.is_empty());
    }
}

/// Revoking a lease deletes its keys, and attaching a key could prevent another user from revoking it.
#[test]
fn lease_access_requires_permission_on_attached_keys() {
    let mut store = store_with_auth();
    let lease = LeaseId(1);
    let attach = |key: &str| Command::Put(PutRequest { lease, ..put(key, "v") });
    let revoke_lease = || Command::LeaseRevoke(LeaseRevokeRequest { id: lease });
    assert!(store.apply(request_from("u", 7, attach("a")), &[1]).reply.is_ok());
    assert!(store.outcome(request_from("u", 7, revoke_lease()), &[1]).reply.is_ok());
    assert!(store.apply(request_from(ROOT, 7, attach("z")), &[1]).reply.is_ok());
    assert_eq!(store.outcome(request_from("u", 7, revoke_lease()), &[1]).reply, Err(Rejected::PermissionDenied));
    assert_eq!(store.outcome(request_from("u", 7, attach("b")), &[1]).reply, Err(Rejected::PermissionDenied));
    let root = store.auth.as_root();
    assert!(
        store.outcome(request_from(&root.username, root.revision, revoke_lease()), &[1]).reply.is_ok(),
        "as the leader's lessor does"
    );
}

/// The member that received the request has verified the password. The auth revision is unchanged, or each login would
/// make other tokens stale.
#[test]
fn authenticate_issues_token_and_password_change_invalidates_it() {
    let mut store = store_with_auth();
    let authenticate =
        |user: &str| AuthCommand::Authenticate { name: name(user), password: name(""), simple_token: name("t") };
    let outcome = store.apply(request_from("", 0, Command::Auth(authenticate("u"))), &[1]);
    let issued = AuthWrite::TokenIssued { user: name("u"), prefix: name("t") };
    assert_eq!((outcome.reply, outcome.writes), (Ok(Reply::Empty), vec![Write::Auth(issued)]));
    assert_eq!(store.auth.revision(), 7);
    assert_eq!(
        store.apply(request_from("", 0, Command::Auth(authenticate("x"))), &[1]).reply,
        Err(Rejected::AuthFailed)
    );
    let change = UserChangePassword { name: name("u"), hashed_password: name("c2Vj\ncmV0\r\n"), ..Default::default() };
    let outcome = store.apply(request_from(ROOT, 7, Command::Auth(AuthCommand::UserChangePassword(change))), &[1]);
    assert!(outcome.writes.contains(&Write::Auth(AuthWrite::TokensInvalidated(name("u")))), "{outcome:?}");
    assert_eq!(store.auth.user("u").unwrap().password, "secret");
}

#[test]
fn disabling_auth_skips_permission_checks() {
    let mut store = store_with_auth();
    assert!(store.apply(request_from(ROOT, 7, Command::Auth(AuthCommand::Disable)), &[1]).reply.is_ok());
    assert_eq!((store.auth.is_enabled(), store.auth.revision()), (false, 8));
    assert!(store.apply(Command::Put(put("z", "v")), &[1]).reply.is_ok());
    assert_eq!(store.auth.as_root(), AuthStore::default().as_root());
    let repeated = detcd_core::apply::auth_command(&store.auth, AuthCommand::Disable);
    assert!(matches!(repeated, Step::Done(outcome) if outcome.writes.is_empty()));
}
