//! Idempotency keys for web services. The gate shares the rules of `http.rs`.

#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "tower")]
pub mod tower;
