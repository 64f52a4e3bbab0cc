//! The client's own tests, from its package. They need a server on port 2379 of `localhost`, a user
//! `root` with the password `rootpwd`, and tokens that last at most 4 s.

include!(concat!(env!("ETCD_CLIENT"), "/tests/client.rs"));
