//! Tests all calls of the unmodified `etcd-client`, with TLS and users if the server has them. The
//! server address and credentials come from etcdctl's environment variables.

use etcd_client::*;
use std::time::Duration;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn endpoints() -> Vec<String> {
    variable("ETCDCTL_ENDPOINTS").expect("ETCDCTL_ENDPOINTS is set").split(',').map(str::to_owned).collect()
}

async fn connect_as(user: Option<(&str, &str)>, endpoints: &[String]) -> Result<Client> {
    let mut options = ConnectOptions::new().with_require_leader(true).with_timeout(Duration::from_secs(60));
    if let Some(authority) = variable("ETCDCTL_CACERT") {
        let file = |name| std::fs::read(variable(name).expect("the certificate and its key are set"));
        let own = Identity::from_pem(file("ETCDCTL_CERT")?, file("ETCDCTL_KEY")?);
        let authority = Certificate::from_pem(std::fs::read(authority)?);
        options = options.with_tls(TlsOptions::new().ca_certificate(authority).identity(own));
    }
    if let Some((name, password)) = user {
        options = options.with_user(name, password).with_auto_token_refresh(true);
    }
    Ok(Client::connect(endpoints, Some(options)).await?)
}

async fn connect() -> Result<Client> {
    let user = variable("ETCDCTL_USER").zip(variable("ETCDCTL_PASSWORD"));
    connect_as(user.as_ref().map(|(name, password)| (name.as_str(), password.as_str())), &endpoints()).await
}

fn refused<T>(response: std::result::Result<T, Error>, text: &str) {
    let error = response.err().expect("it must be refused").to_string();
    assert!(error.contains(text), "{error}");
}

#[tokio::test]
async fn keys() -> Result {
    let mut etcd = connect().await?;
    let first = etcd.put("rust/keys/a", "1", None).await?.header().expect("a header").revision();
    let again = etcd.put("rust/keys/a", "2", Some(PutOptions::new().with_prev_key())).await?;
    assert_eq!(again.prev_key().expect("the value before").value(), b"1");
    etcd.put("rust/keys/b", "3", None).await?;
    let all = GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Descend);
    let found = etcd.get("rust/keys/", Some(all)).await?;
    assert_eq!(found.kvs().iter().map(KeyValue::value).collect::<Vec<_>>(), [b"3", b"2"]);
    let old = etcd.get("rust/keys/a", Some(GetOptions::new().with_revision(first))).await?;
    assert_eq!(old.kvs()[0].value(), b"1");
    let mut stream = etcd.kv_client().get_stream("rust/keys/", Some(GetOptions::new().with_prefix())).await?;
    let mut streamed = 0;
    while let Some(piece) = stream.message().await? {
        streamed += piece.kvs().len();
    }
    assert_eq!(streamed, 2);
    let new = Txn::new()
        .when([
            Compare::value("rust/keys/a", CompareOp::Equal, "2"),
            Compare::version("rust/keys/c", CompareOp::Less, 1),
        ])
        .and_then([TxnOp::put("rust/keys/c", "4", None), TxnOp::get("rust/keys/c", None)])
        .or_else([TxnOp::delete("rust/keys/a", None)]);
    let done = etcd.txn(new.clone()).await?;
    assert!(done.succeeded() && !etcd.txn(new).await?.succeeded());
    assert_eq!(etcd.delete("rust/keys/", Some(DeleteOptions::new().with_prefix())).await?.deleted(), 2);
    etcd.compact(first, Some(CompactionOptions::new().with_physical())).await?;
    refused(etcd.compact(first, None).await, "required revision has been compacted");
    Ok(())
}

#[tokio::test]
async fn watches() -> Result {
    let mut etcd = connect().await?;
    let options = WatchOptions::new().with_prefix().with_prev_key();
    let mut watch = etcd.watch("rust/watches/", Some(options)).await?;
    assert!(watch.message().await?.expect("a response").created());
    etcd.put("rust/watches/a", "1", None).await?;
    etcd.delete("rust/watches/a", None).await?;
    let mut events = Vec::new();
    while events.len() < 2 {
        events.extend(watch.message().await?.expect("the watch continues").events().to_vec());
    }
    assert_eq!(events[1].event_type(), EventType::Delete);
    assert_eq!(events[1].prev_kv().expect("the value before").value(), b"1");
    watch.request_progress().await?;
    assert!(watch.message().await?.expect("a response").events().is_empty());
    watch.cancel(0).await?;
    assert!(watch.message().await?.expect("a response").canceled());
    Ok(())
}

#[tokio::test]
async fn leases_locks_and_elections() -> Result {
    let mut etcd = connect().await?;
    let lease = etcd.lease_grant(60, None).await?.id();
    let (mut keeper, mut renewed) = etcd.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    assert_eq!(renewed.message().await?.expect("a response").ttl(), 60);
    let held = etcd.lock("rust/lock", Some(LockOptions::new().with_lease(lease))).await?;
    let status = etcd.lease_time_to_live(lease, Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
    assert_eq!(status.keys(), [held.key()]);
    assert!(etcd.leases().await?.leases().iter().any(|status| status.id() == lease));
    etcd.unlock(held.key()).await?;

    let mut seen = etcd.observe("rust/office").await?;
    let elected = etcd.campaign("rust/office", "a", lease).await?;
    let leader = elected.leader().expect("a leader").clone();
    assert_eq!(seen.message().await?.expect("a response").kv().expect("a leader").value(), b"a");
    etcd.proclaim("b", Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;
    assert_eq!(etcd.leader("rust/office").await?.kv().expect("a leader").value(), b"b");
    etcd.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    etcd.lease_revoke(lease).await?;
    refused(etcd.lease_revoke(lease).await, "requested lease not found");
    Ok(())
}

#[tokio::test]
async fn members_and_maintenance() -> Result {
    let mut etcd = connect().await?;
    let members = etcd.member_list().await?.members().len();
    assert_eq!(members, endpoints().len());
    if members == 3 {
        let added = etcd.member_add(["http://127.0.0.1:9"], Some(MemberAddOptions::new().with_is_learner())).await?;
        let added = added.member().expect("the new member").id();
        etcd.member_update(added, ["http://127.0.0.1:10".to_owned()]).await?;
        refused(etcd.member_promote(added).await, "can only promote a learner member which is in sync with leader");
        etcd.member_remove(added).await?;
    }
    assert!(etcd.status().await?.version().starts_with("3."));
    assert!(etcd.alarm(AlarmAction::Get, AlarmType::None, None).await?.alarms().is_empty());
    etcd.defragment().await?;
    assert_ne!(etcd.hash().await?.hash(), 0);
    assert_ne!(etcd.hash_kv(0).await?.hash(), 0);
    let (mut snapshot, mut bytes) = (etcd.snapshot().await?, 0);
    while let Some(piece) = snapshot.message().await? {
        bytes += piece.blob().len();
    }
    assert_eq!(bytes % 512, 32, "whole sectors, and then a SHA-256");
    Ok(())
}

#[tokio::test]
async fn users_and_roles() -> Result {
    let mut etcd = connect().await?;
    etcd.role_add("rust-role").await?;
    etcd.role_grant_permission("rust-role", Permission::read_write("rust/mine/").with_prefix()).await?;
    assert_eq!(etcd.role_get("rust-role").await?.permissions().len(), 1);
    etcd.user_add("rust-user", "secret", None).await?;
    etcd.user_grant_role("rust-user", "rust-role").await?;
    assert_eq!(etcd.user_get("rust-user").await?.roles(), ["rust-role"]);
    assert!(etcd.user_list().await?.users().iter().any(|user| user == "rust-user"));
    assert!(etcd.role_list().await?.roles().iter().any(|role| role == "rust-role"));
    if variable("ETCDCTL_USER").is_some() {
        let mut limited = connect_as(Some(("rust-user", "secret")), &endpoints()).await?;
        limited.put("rust/mine/a", "1", None).await?;
        refused(limited.put("rust/other", "1", None).await, "permission denied");
        refused(limited.get("rust/mine", Some(GetOptions::new().with_prefix())).await, "permission denied");
        refused(limited.user_list().await, "permission denied");
        let mut stranger = connect_as(None, &endpoints()).await?;
        refused(stranger.get("rust/mine/a", None).await, "user name is empty");
    }
    etcd.user_change_password("rust-user", "another").await?;
    etcd.user_revoke_role("rust-user", "rust-role").await?;
    etcd.role_revoke_permission("rust-role", "rust/mine/", Some(RoleRevokePermissionOptions::new().with_prefix()))
        .await?;
    etcd.user_delete("rust-user").await?;
    etcd.role_delete("rust-role").await?;
    Ok(())
}
