//! Access control in all APIs.

use prost_reflect::DescriptorPool;
use tenure_server::Config;
use tenure_wire::etcd::etcdserverpb as pb;
use tenure_wire::tenure::v1;
use tokio_stream::StreamExt as _;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::caller::Caller;
use crate::{Fixture, HOUR_MS, TIMEOUT, private_keys};

/// etcd's error on a watch whose caller may not read the keys.
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

pub(crate) fn text(text: &str) -> String {
    text.to_owned()
}

/// Builds a request that carries a login token.
pub(crate) fn by<Q>(token: &str, message: Q) -> Request<Q> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

pub(crate) async fn login(fixture: &Fixture, user: &str, password: &str) -> Result<String, Status> {
    let login = v1::LoginRequest { user: text(user), password: text(password), ttl_ms: None };
    Ok(Caller::new(fixture.channel().await).call(login).await?.into_inner().token)
}

/// Starts a member with access control. `bob` may read and write keys below `app/` and locks. `eve`
/// has no permissions.
async fn with_users() -> (Fixture, String, String, String) {
    with_users_and(|_| {}).await
}

pub(crate) async fn with_users_and(
    change: impl FnOnce(&mut Config),
) -> (Fixture, String, String, String) {
    let fixture = Fixture::start_with(|config| {
        config.bcrypt_cost = 4;
        change(config);
    });
    let fixture = fixture.await;
    let mut all = Caller::new(fixture.channel().await);
    let may = |kind: &str, prefix: &str| v1::Permission {
        kind: text(kind),
        prefix: text(prefix),
        read: true,
        write: true,
        ..Default::default()
    };
    let permissions = vec![may("keys", "app/"), may("locks", ""), may("services", "")];
    all.call(v1::RoleAddRequest { name: text("app"), permissions, ..Default::default() })
        .await
        .unwrap();
    for (name, role) in [("root", Some("root")), ("bob", Some("app")), ("eve", None)] {
        let roles = role.into_iter().map(text).collect();
        let add = v1::UserAddRequest {
            name: text(name),
            password: format!("{name}!"),
            roles,
            ..Default::default()
        };
        all.call(add).await.unwrap();
    }
    assert_eq!(login(&fixture, "bob", "bob!").await.unwrap_err().code(), Code::FailedPrecondition);
    all.call(v1::AccessEnableRequest::default()).await.unwrap();
    let mut tokens = Vec::new();
    for name in ["root", "bob", "eve"] {
        tokens.push(login(&fixture, name, &format!("{name}!")).await.unwrap());
    }
    let [root, bob, eve] = tokens.try_into().unwrap();
    (fixture, root, bob, eve)
}

/// Calls that need no login.
const OPEN: [&str; 3] = [
    "/etcdserverpb.Auth/Authenticate",
    "/etcdserverpb.Auth/AuthStatus",
    "/tenure.v1.Access/Status",
];

/// Calls that a user without permissions may make: they affect only the user's own objects, or list
/// only what the user may see.
const OPEN_TO_ALL_USERS: [&str; 23] = [
    "/etcdserverpb.Cluster/MemberList",
    "/tenure.v1.Access/Login",
    "/tenure.v1.Namespaces/Get",
    "/tenure.v1.Pipeline/Stream",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    // An empty transaction needs no permissions.
    "/etcdserverpb.KV/Txn",
    "/tenure.v1.Txns/Run",
    "/etcdserverpb.Lease/LeaseGrant",
    "/etcdserverpb.Lease/LeaseRevoke",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Alarm",
    "/tenure.v1.Sessions/Renew",
    "/tenure.v1.Sessions/KeepAlive",
    "/tenure.v1.Sessions/Get",
    "/tenure.v1.Sessions/End",
    "/tenure.v1.Kv/ConsulKeyList",
    "/tenure.v1.Status/",
    "/tenure.v1.Queues/CancelWait",
    "/tenure.v1.Queues/Receive",
    "/tenure.v1.Queues/Ack",
    "/tenure.v1.Locks/AcquireMany",
];

fn is_denial(status: &Status) -> bool {
    matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied)
        || status.message() == "etcdserver: user name is empty"
}

/// Tries all methods with an empty request, even methods that are added later.
#[tokio::test(flavor = "multi_thread")]
async fn no_call_is_open_by_mistake() {
    let (fixture, root, _, eve) = with_users().await;
    let pool = DescriptorPool::decode(tenure_wire::DESCRIPTORS).unwrap();
    let mut client = Grpc::new(fixture.channel().await);
    let (mut tried, mut wrong) = (0, Vec::new());
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        // A logout would end this test's logins. Another test covers it.
        if path == "/tenure.v1.Access/Logout" {
            continue;
        }
        let is_list = path.ends_with("/List");
        for token in [None, Some(&eve), Some(&root)] {
            // Skip two calls. A watch ignores an empty request, and another test covers it. Root's
            // lock call would block, because root's earlier election campaign holds the lock with
            // the empty name.
            if path == "/etcdserverpb.Watch/Watch"
                || (path == "/v3lockpb.Lock/Lock" && token == Some(&root))
            {
                continue;
            }
            let once = tokio_stream::once(());
            let request =
                token.map_or_else(|| Request::new(()), |token| by(token, ())).map(|()| once);
            client.ready().await.unwrap();
            let target = PathAndQuery::try_from(path.as_str()).unwrap();
            let response = async {
                let mut stream = client
                    .streaming(request, target, ProstCodec::<(), ()>::default())
                    .await?
                    .into_inner();
                stream.next().await.unwrap_or(Ok(()))
            };
            let response = tokio::time::timeout(TIMEOUT, response)
                .await
                .unwrap_or_else(|_| panic!("{path} hangs"));
            let is_denied = response.as_ref().is_err_and(is_denial);
            // As in etcd, invalid requests are refused before permissions are checked.
            let is_wrong = response.as_ref().is_err_and(|status| {
                let is_empty_name =
                    status.message().contains("name is empty") && path.contains("Auth/");
                matches!(status.code(), Code::InvalidArgument | Code::Unimplemented | Code::Unknown)
                    && (!is_denial(status) || is_empty_name)
            });
            let may = match token {
                None => OPEN.contains(&path.as_str()),
                Some(token) if *token == eve => {
                    let own = OPEN_TO_ALL_USERS.iter().any(|open| path.starts_with(open));
                    OPEN.contains(&path.as_str())
                        || own
                        || (is_list && !path.contains("Users") && !path.contains("Roles"))
                }
                Some(_) => true,
            };
            if !is_wrong && is_denied == may {
                let user_name =
                    token.map_or("no user", |token| if *token == eve { "eve" } else { "root" });
                wrong.push(format!("{path} by {user_name}: {response:?}"));
            }
            tried += usize::from(!is_wrong);
        }
        // Some of the calls under test disable access control, so enable it again.
        if path.contains("Enable") || path.contains("Disable") {
            let mut all = Caller::new(fixture.channel().await);
            let _ = all.call(v1::AccessEnableRequest::default()).await;
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(tried > 250, "{tried}");
    fixture.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn key_permissions_apply_in_every_api() {
    let (fixture, root, bob, eve) = with_users().await;
    let mut all = Caller::new(fixture.channel().await);
    for (token, key, expected) in
        [(&root, "x", true), (&bob, "app/a", true), (&bob, "x", false), (&eve, "app/a", false)]
    {
        let key_bytes = bytes::Bytes::copy_from_slice(key.as_bytes());
        let check = |description: &str, result: Result<(), Status>| match result {
            Ok(()) => assert!(expected, "{description} {key}"),
            Err(status) => {
                assert!(!expected && is_denial(&status), "{description} {key}: {status}")
            }
        };
        let put = v1::PutRequest { key: text(key), value: text("v"), ..Default::default() };
        check("put", all.call_as(token, put.clone()).await.map(drop));
        let get = v1::GetRequest { key: text(key), ..Default::default() };
        check("get", all.call_as(token, get).await.map(drop));
        let range =
            v1::RangeRequest { key: text(key), end: format!("{key}0"), ..Default::default() };
        check("range", all.call_as(token, range).await.map(drop));
        let put = pb::PutRequest { key: key_bytes.clone(), ..Default::default() };
        check("etcd put", all.call_as(token, put).await.map(drop));
        let range = pb::RangeRequest { key: key_bytes.clone(), ..Default::default() };
        check("etcd range", all.call_as(token, range.clone()).await.map(drop));
        check(
            "serializable",
            all.call_as(token, pb::RangeRequest { serializable: true, ..range }).await.map(drop),
        );
        let watch = v1::WatchRequest { key: text(key), snapshot: true, ..Default::default() };
        let watched = match all.stream(watch).await {
            Ok(mut stream) => stream.get_mut().message().await.map(drop),
            Err(status) => Err(status),
        };
        assert!(watched.is_err_and(|status| is_denial(&status)), "the watch is refused");
    }
    fixture.server.stop().await;
}

/// A schema validation error quotes the content, so only callers with write permission may see the
/// message.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_check_does_not_leak_the_content() {
    let (fixture, root, bob, _) = with_users().await;
    let mut all = Caller::new(fixture.channel().await);
    let publish = v1::ConfigPublishRequest {
        key: text("db"),
        content: text(r#"{"a":"secret"}"#),
        ..Default::default()
    };
    all.call_as(&root, publish).await.unwrap();
    let set = v1::ConfigSetSchemaRequest {
        key: text("db"),
        schema: text(r#"{"type":"string"}"#),
        ..Default::default()
    };
    let by_bob = all.call_as(&bob, set.clone()).await.unwrap_err();
    assert_eq!(by_bob.code(), Code::PermissionDenied, "{by_bob:?}");
    let anonymous = all.call(set).await.unwrap_err();
    assert_eq!(anonymous.code(), Code::Unauthenticated, "{anonymous:?}");
    fixture.server.stop().await;
}

/// A session only lists the objects that the caller may read. Callers see everything that their own
/// session owns, because clients use the list to detect that they have lost an object.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_lists_only_names_that_the_caller_may_read() {
    let (fixture, root, _, eve) = with_users().await;
    let mut all = Caller::new(fixture.channel().await);
    let right = |kind: &str, read, write| v1::Permission {
        kind: text(kind),
        read,
        write,
        ..Default::default()
    };
    let permissions = vec![right("sessions", true, false), right("locks", false, true)];
    all.call_as(&root, v1::RoleAddRequest { name: text("r"), permissions, ..Default::default() })
        .await
        .unwrap();
    let grant = v1::UserGrantRequest { name: text("eve"), role: text("r"), ..Default::default() };
    all.call_as(&root, grant).await.unwrap();
    for (owner, lock, visible) in [(&root, "hidden", 0), (&eve, "own", 1)] {
        let session =
            all.call_as(owner, v1::SessionCreateRequest::default()).await.unwrap().into_inner().id;
        let acquire = v1::LockAcquireRequest { name: text(lock), session, ..Default::default() };
        all.call_as(owner, acquire).await.unwrap();
        let get = v1::SessionGetRequest { id: session, owned: true, ..Default::default() };
        let session_info = all.call_as(&eve, get).await.unwrap().into_inner().session.unwrap();
        assert_eq!((session_info.owned.len(), session_info.owned_count), (visible, 1), "{lock}");
    }
    fixture.server.stop().await;
}

/// Open watches and long polls end when their caller loses the permission or changes its password.
#[tokio::test(flavor = "multi_thread")]
async fn open_watches_end_when_the_permission_is_revoked() {
    let (fixture, root, bob, _) = with_users().await;
    let mut all = Caller::new(fixture.channel().await);
    let create = pb::WatchCreateRequest {
        key: "app/".into(),
        range_end: "app0".into(),
        ..Default::default()
    };
    let watch = |create| pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    let open = tokio_stream::once(watch(create.clone())).chain(tokio_stream::pending());
    let mut watching = all.exchange(by(&bob, ()).map(|()| open)).await.unwrap().into_inner();
    assert!(watching.message().await.unwrap().unwrap().created);
    // A range that exceeds the permission is refused with etcd's error.
    let beyond = pb::WatchCreateRequest { range_end: [0].as_slice().into(), ..create };
    let open = tokio_stream::once(watch(beyond)).chain(tokio_stream::pending());
    let mut refusing = all.exchange(by(&bob, ()).map(|()| open)).await.unwrap().into_inner();
    let refused = refusing.message().await.unwrap().unwrap();
    assert_eq!((refused.watch_id, refused.cancel_reason.as_str()), (-1, DENIED));

    let poll = |token: &str, service: &str| {
        let (mut poller, token) = (all.clone(), text(token));
        let get = v1::ServiceGetRequest {
            service: text(service),
            all: true,
            wait_ms: 20_000,
            ..Default::default()
        };
        tokio::spawn(async move { poller.call_as(&token, get).await })
    };
    // The stream whose watch was refused stays open, so it is counted too.
    assert_eq!(fixture.metric("tenure_watch_streams").await, 2.0);
    // Start a canary poll first: if the poll under test merely timed out, the canary would have
    // ended too.
    let canary = poll(&root, "canary");
    fixture.until_metric("tenure_watch_streams", |open| open == 3.0).await;
    let polling = poll(&bob, "web");
    fixture.until_metric("tenure_watch_streams", |open| open == 4.0).await;
    let revoke =
        v1::UserRevokeRequest { name: text("bob"), role: text("app"), ..Default::default() };
    all.call_as(&root, revoke).await.unwrap();
    let cancelled = watching.message().await.unwrap().unwrap();
    assert!(cancelled.canceled && cancelled.cancel_reason == DENIED, "{cancelled:?}");
    assert_eq!(polling.await.unwrap().unwrap_err().code(), Code::PermissionDenied);
    let check = Some(v1::ServiceCheck {
        kind: Some(v1::service_check::Kind::TtlMs(HOUR_MS)),
        ..Default::default()
    });
    let (service, instance, address) = (text("canary"), text("a"), text("h"));
    let register =
        v1::ServiceRegisterRequest { service, instance, address, check, ..Default::default() };
    all.call_as(&root, register).await.unwrap();
    let instances = canary.await.unwrap().unwrap().into_inner().instances;
    assert_eq!(instances.len(), 1, "the poll has waited until its end");

    // Changing another user's password does not affect `bob`. Changing his own invalidates his
    // tokens and ends his streams.
    let set = |name: &str| v1::UserSetPasswordRequest {
        name: text(name),
        password: text("new"),
        ..Default::default()
    };
    all.call_as(&root, set("eve")).await.unwrap();
    all.call_as(&bob, v1::CounterListRequest::default()).await.unwrap();
    all.call_as(&root, set("bob")).await.unwrap();
    let ended = all.call_as(&bob, v1::CounterListRequest::default()).await.unwrap_err();
    assert_eq!(ended.code(), Code::Unauthenticated);
    assert!(tokio::time::timeout(TIMEOUT, watching.message()).await.unwrap().is_err());
    fixture.server.stop().await;
}

/// The end of a login also ends copies and renewals of its token, but no other login of the user.
#[tokio::test(flavor = "multi_thread")]
async fn a_logout_ends_every_token_of_its_login() {
    let keys = private_keys();
    let jwt = format!("jwt,sign-method=EdDSA,priv-key={}/ed.pem", keys.path().display());
    for auth_token in ["simple", &jwt] {
        let (fixture, _, bob, _) =
            with_users_and(|config| config.auth_token = text(auth_token)).await;
        let mut all = Caller::new(fixture.channel().await);
        let other = login(&fixture, "bob", "bob!").await.unwrap();
        let next = all.call_as(&bob, v1::LoginRequest::default()).await.unwrap().into_inner().token;
        all.call_as(&next, v1::LogoutRequest {}).await.unwrap();
        for (token, expected) in [(&bob, false), (&next, false), (&other, true)] {
            let called = all.call_as(token, v1::SessionCreateRequest::default()).await;
            assert_eq!(called.is_ok(), expected, "{auth_token}: {called:?}");
        }
        assert_eq!(all.call(v1::LogoutRequest {}).await.unwrap_err().code(), Code::Unauthenticated);
        fixture.server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_survives_a_restart_and_a_lost_password_causes_no_lockout() {
    let (fixture, _, bob, _) = with_users().await;
    let fixture = fixture.restart().await;
    let mut all = Caller::new(fixture.channel().await);
    let put = v1::PutRequest { key: text("app/a"), ..Default::default() };
    all.call_as(&bob, put).await.unwrap();
    for wrong in ["", "x", "Ym9i.1.1.AAAA"] {
        let status = all.call_as(wrong, v1::SessionCreateRequest::default()).await.unwrap_err();
        assert_eq!(status.code(), Code::Unauthenticated, "{wrong}");
    }
    let admin = std::fs::read_to_string(fixture.directory.path().join("admin.token")).unwrap();
    let admin = admin.lines().next().unwrap();
    let set = v1::UserSetPasswordRequest {
        name: text("root"),
        password: text("found"),
        ..Default::default()
    };
    all.call_as(admin, set).await.unwrap();
    login(&fixture, "root", "found").await.unwrap();
    assert!(login(&fixture, "root", "root!").await.is_err());
    fixture.server.stop().await;
}

/// Logins through the API of etcd.
#[tokio::test(flavor = "multi_thread")]
async fn etcds_auth_service() {
    let fixture = Fixture::start_with(|config| config.bcrypt_cost = 4).await;
    let mut all = Caller::new(fixture.channel().await);
    let status = all.call(pb::AuthEnableRequest {}).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: root user does not exist");
    for name in ["root", "bob"] {
        let add =
            pb::AuthUserAddRequest { name: text(name), password: text("pw"), ..Default::default() };
        all.call(add.clone()).await.unwrap();
        assert_eq!(
            all.call(add).await.unwrap_err().message(),
            "etcdserver: user name already exists"
        );
    }
    let status = all.call(pb::AuthEnableRequest {}).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: root user does not have root role");
    all.call(pb::AuthUserGrantRoleRequest { user: text("root"), role: text("root") })
        .await
        .unwrap();
    all.call(pb::AuthRoleAddRequest { name: text("r") }).await.unwrap();
    let perm = tenure_wire::etcd::authpb::Permission {
        perm_type: 2,
        key: "a".into(),
        range_end: "b".into(),
    };
    all.call(pb::AuthRoleGrantPermissionRequest { name: text("r"), perm: Some(perm.clone()) })
        .await
        .unwrap();
    all.call(pb::AuthUserGrantRoleRequest { user: text("bob"), role: text("r") }).await.unwrap();
    all.call(pb::AuthEnableRequest {}).await.unwrap();
    let token = all
        .call(pb::AuthenticateRequest { name: text("bob"), password: text("pw") })
        .await
        .unwrap();
    let token = token.into_inner().token;
    all.call_as(&token, pb::PutRequest { key: "a1".into(), ..Default::default() }).await.unwrap();
    let denied = all
        .call_as(&token, pb::PutRequest { key: "c".into(), ..Default::default() })
        .await
        .unwrap_err();
    assert_eq!(denied.message(), "etcdserver: permission denied");
    let refused =
        all.call(pb::PutRequest { key: "a1".into(), ..Default::default() }).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::InvalidArgument, "etcdserver: user name is empty")
    );
    fixture.server.stop().await;
}
