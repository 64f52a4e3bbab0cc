//! Signed tokens, many logins at once, and the rate limit of a namespace.

use std::time::{Duration, Instant};

use tenure_wire::etcd::etcdserverpb as pb;
use tenure_wire::tenure::v1;
use tonic::Code;

use crate::access::{login, text, with_users_and};
use crate::caller::{Caller, piped};
use crate::{Fixture, HOUR_MS, checks_time_limits, private_keys, until};

fn put(key: &str) -> v1::PutRequest {
    v1::PutRequest { key: text(key), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_token_ends_with_its_own_user_only() {
    let keys = private_keys();
    let jwt = |options: &str| {
        format!(
            "jwt,sign-method=RS256,{}",
            options.replace('@', &format!("{}/", keys.path().display()))
        )
    };
    let signs = jwt("pub-key=@rsa-public.pem,priv-key=@rsa.pem");
    let (fixture, root, bob, eve) = with_users_and(|config| config.auth_token = signs).await;
    assert_eq!(bob.split('.').count(), 3);
    let mut all = Caller::new(fixture.channel().await);
    all.call_as(&bob, put("app/a")).await.unwrap();
    // Changes to other users do not invalidate the token.
    let add = v1::UserAddRequest { name: text("new"), password: text("x"), ..Default::default() };
    all.call_as(&root, add).await.unwrap();
    let set = |name: &str| v1::UserSetPasswordRequest {
        name: text(name),
        password: text("new"),
        ..Default::default()
    };
    all.call_as(&root, set("eve")).await.unwrap();
    all.call_as(&bob, put("app/a")).await.unwrap();
    all.call_as(&bob, pb::PutRequest { key: "app/a".into(), ..Default::default() }).await.unwrap();
    assert_eq!(
        all.call_as(&eve, v1::SessionCreateRequest::default()).await.unwrap_err().code(),
        Code::Unauthenticated
    );

    // With only the public key, the member accepts tokens but does not issue them.
    let fixture =
        fixture.restart_with(|config| config.auth_token = jwt("pub-key=@rsa-public.pem")).await;
    let mut all = Caller::new(fixture.channel().await);
    all.call_as(&bob, put("app/a")).await.unwrap();
    let refused = login(&fixture, "bob", "bob!").await.unwrap_err();
    assert!(refused.message().contains("can only check tokens"), "{refused}");
    let refused = all
        .call(pb::AuthenticateRequest { name: text("bob"), password: text("bob!") })
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::Unknown);
    // The member itself needs no token to end a lease.
    until("a key with a short lease", async || {
        let lease = all
            .call_as(&bob, pb::LeaseGrantRequest { ttl: 2, id: 0 })
            .await
            .unwrap()
            .into_inner()
            .id;
        let put = all
            .call_as(&bob, pb::PutRequest { key: "app/l".into(), lease, ..Default::default() })
            .await;
        // The lease may end before the put arrives.
        put.inspect_err(|status| assert_eq!(status.code(), Code::NotFound, "{status}")).is_ok()
    })
    .await;
    let get = pb::RangeRequest { key: "app/l".into(), ..Default::default() };
    until("the end of the lease", async || {
        all.call_as(&bob, get.clone()).await.unwrap().into_inner().count == 0
    })
    .await;
    all.call_as(&root, set("bob")).await.unwrap();
    assert_eq!(all.call_as(&bob, put("app/a")).await.unwrap_err().code(), Code::Unauthenticated);
    fixture.server.stop().await;
}

/// Setting an empty password disables password logins, as in etcd.
#[tokio::test(flavor = "multi_thread")]
async fn an_empty_password_disables_login() {
    let (fixture, root, ..) = with_users_and(|_| {}).await;
    let mut all = Caller::new(fixture.channel().await);
    let change = pb::AuthUserChangePasswordRequest { name: text("bob"), ..Default::default() };
    all.call_as(&root, change).await.unwrap();
    for password in ["", "bob!"] {
        let login = pb::AuthenticateRequest { name: text("bob"), password: text(password) };
        assert_eq!(
            all.call(login).await.unwrap_err().code(),
            Code::InvalidArgument,
            "`{password}`"
        );
    }
    fixture.server.stop().await;
}

/// Renews a session many times, and returns the median, 99th percentile and maximum latency.
async fn renewals(all: &mut Caller, token: &str, renew: &v1::SessionRenewRequest) -> [Duration; 3] {
    let mut took = Vec::new();
    let count = if checks_time_limits() { 300 } else { 20 };
    for _ in 0..count {
        let begun = Instant::now();
        all.call_as(token, renew.clone()).await.unwrap();
        took.push(begun.elapsed());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    took.sort();
    [took[count / 2], took[count * 99 / 100], took[count - 1]]
}

/// At its usual cost factor, bcrypt keeps a core busy for tens of milliseconds per login.
#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_logins_is_refused_and_renewals_succeed() {
    let fixture = Fixture::start().await;
    let mut all = Caller::new(fixture.channel().await);
    let roles = vec![text("root")];
    let add = v1::UserAddRequest {
        name: text("root"),
        password: text("root!"),
        roles,
        ..Default::default()
    };
    all.call(add).await.unwrap();
    all.call(v1::AccessEnableRequest::default()).await.unwrap();
    let root = login(&fixture, "root", "root!").await.unwrap();
    let create = v1::SessionCreateRequest { ttl_ms: Some(HOUR_MS), ..Default::default() };
    let session = all.call_as(&root, create).await.unwrap().into_inner();
    let at = v1::SessionRef { id: session.id, token: Some(session.token) };
    let renew = v1::SessionRenewRequest { sessions: vec![at], ..Default::default() };

    // The machine may be busy, so compare against baseline latencies measured without logins.
    let alone = renewals(&mut all, &root, &renew).await;
    let channel = fixture.channel().await;
    let mut logins: tokio::task::JoinSet<_> = (0..500)
        .map(|number| {
            let mut one = Caller::new(channel.clone());
            // A wrong password is cached too, so only different ones fill the queue.
            let password = format!("wrong-{number}");
            let login = v1::LoginRequest { user: text("root"), password, ttl_ms: None };
            async move { one.call(login).await.unwrap_err().code() }
        })
        .collect();
    // When too many logins are queued, further ones are refused at once, while the queued ones keep
    // waiting.
    while logins.join_next().await.expect("more wait than should").unwrap()
        != Code::ResourceExhausted
    {}
    let beside = renewals(&mut all, &root, &renew).await;
    println!("median, 99 % and longest renewal: {alone:?} alone, {beside:?} beside 500 logins");
    if checks_time_limits() {
        assert!(beside[0] < alone[0] + Duration::from_millis(20), "{alone:?} {beside:?}");
    }
    drop(logins);
    fixture.server.stop().await;
}

async fn first_refusal(all: &mut Caller, put: &v1::PutRequest) -> tonic::Status {
    loop {
        if let Err(status) = all.call(put.clone()).await {
            return status;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_has_its_rate_and_releases_are_free() {
    let fixture = Fixture::start().await;
    let mut all = Caller::new(fixture.channel().await);
    let quota = Some(v1::NamespaceQuota { requests_per_second: 5, ..Default::default() });
    let create = v1::NamespaceCreateRequest { name: text("team"), quota, ..Default::default() };
    all.call(create).await.unwrap();
    let namespace = text("team");
    let create = v1::SessionCreateRequest {
        namespace: namespace.clone(),
        ttl_ms: Some(HOUR_MS),
        ..Default::default()
    };
    let session = all.call(create).await.unwrap().into_inner();
    let put = v1::PutRequest { namespace: namespace.clone(), ..put("k") };
    let refused = first_refusal(&mut all, &put).await;
    assert_eq!(refused.code(), Code::ResourceExhausted);
    let error = crate::native::error(&refused);
    assert_eq!(
        (error.code.as_str(), error.facts["limit"].as_str()),
        ("RATE_LIMITED", "5"),
        "{error:?}"
    );
    assert!((1..=201).contains(&error.retry_after_ms), "{error:?}");
    // Reads and pipelined requests also count against the rate limit. Other namespaces are not
    // affected.
    let mut many = Vec::new();
    for id in 1..=20 {
        let get =
            v1::GetRequest { key: text("k"), namespace: namespace.clone(), ..Default::default() };
        many.push(piped(id, &get));
    }
    let begun = Instant::now();
    let once = tokio_stream::once(v1::Requests { requests: many });
    let mut responses = all.exchange(once).await.unwrap().into_inner();
    let mut limited = 0;
    while let Some(replies) = responses.message().await.unwrap() {
        let is_limited = |reply: &&v1::Reply| match &reply.result {
            Some(v1::reply::Result::Error(error)) => error.code == "RATE_LIMITED",
            _ => false,
        };
        limited += replies.replies.iter().filter(is_limited).count();
    }
    // The rate limit admits a burst of five requests, plus one every 200 ms.
    let admitted_max = 5 + begun.elapsed().as_millis().div_ceil(200) as usize;
    assert!(20 - limited <= admitted_max, "{limited} were limited in {:?}", begun.elapsed());
    for _ in 0..50 {
        all.call(v1::PutRequest { namespace: text(""), ..put.clone() }).await.unwrap();
        let at = v1::SessionRef { id: session.id, token: Some(session.token) };
        all.call(v1::SessionRenewRequest { sessions: vec![at], namespace: namespace.clone() })
            .await
            .unwrap();
    }
    let end = v1::SessionEndRequest { id: session.id, namespace, ..Default::default() };
    all.call(end).await.unwrap();
    // A caller that waits for the refusal's retry delay is served.
    let error = crate::native::error(&first_refusal(&mut all, &put).await);
    tokio::time::sleep(Duration::from_millis(error.retry_after_ms)).await;
    all.call(put).await.unwrap();
    fixture.server.stop().await;
}
