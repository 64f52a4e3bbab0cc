//! Tests of the data directory and the client port: which data survives a restart, and when the
//! server refuses to start.

use tenure_server::{DirectoryError, Server, StartError};

use crate::caller::Caller;
use crate::etcd::{put, range_request};
use crate::{Fixture, config};

#[tokio::test]
async fn a_restart_keeps_everything() {
    let mut fixture = Fixture::start_with(|config| config.fsync = true).await;
    for round in 0..3 {
        let mut kv = Caller::new(fixture.channel().await);
        let revision = put(&mut kv, &format!("round{round}"), "v").await;
        assert_eq!(revision, 2 + round);
        fixture = fixture.restart_with(|config| config.fsync = true).await;
    }
    let mut kv = Caller::new(fixture.channel().await);
    let found = kv.call(range_request("round", "rounz")).await.unwrap().into_inner();
    assert_eq!((found.count, found.header.unwrap().revision), (3, 4));
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_directory_cannot_be_used_twice() {
    let fixture = Fixture::start().await;
    let second = Server::start(config(fixture.directory.path())).await;
    let Err(error) = second else { panic!("two members on one directory") };
    assert!(matches!(error, StartError::Directory(DirectoryError::Locked(_))), "{error}");
    assert!(error.to_string().contains("in use by another process"));
    fixture.server.stop().await;
}

#[tokio::test]
async fn startup_errors_are_readable() {
    let fixture = Fixture::start().await;
    let other = tempfile::tempdir().unwrap();
    let refused = |change: fn(&mut tenure_server::Config)| {
        let mut config = config(other.path());
        config.ports[0].address = fixture.server.address().to_string();
        change(&mut config);
        async move { Server::start(config).await.err().expect("refused").to_string() }
    };
    assert!(refused(|_| {}).await.contains("is in use"));
    assert!(
        refused(|config| config.ports[0].address = "0.0.0.0:0".to_owned())
            .await
            .contains("--auto-tls")
    );
    assert!(
        refused(|config| config.ports[0].address = "nonsense".to_owned())
            .await
            .contains("not an address")
    );
    let file = refused(|config| {
        config.ports[0].address = "127.0.0.1:0".to_owned();
        config.data_dir = "/proc/version/directory".into();
    });
    assert!(file.await.contains("cannot be created"));
    let soft = refused(|config| config.memory_soft_limit = u64::MAX);
    assert!(soft.await.contains("--memory-hard-limit"));
    fixture.server.stop().await;
}

#[tokio::test]
async fn a_directory_of_another_cluster_is_refused() {
    let fixture = Fixture::start().await;
    fixture.server.stop().await;
    let mut config = config(fixture.directory.path());
    config.cluster_token = "another".to_owned();
    let Err(error) = Server::start(config).await else { panic!("another cluster's directory") };
    assert!(matches!(error, StartError::Member(_)), "{error}");
}
