//! The namespace tests from the `etcd-client` package. `shipped.rs` lists their requirements.

include!(concat!(env!("ETCD_CLIENT"), "/tests/namespace.rs"));
