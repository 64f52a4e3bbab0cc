//! Idempotency keys for web services. The gate shares the rules of `http.rs`.

#[cfg(feature = "http")]
mod canonical_json;
#[cfg(feature = "http")]
mod content;
#[cfg(all(test, feature = "http"))]
mod content_tests;
#[cfg(feature = "http")]
mod hints;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "http")]
mod owner;
#[cfg(feature = "tower")]
pub mod tower;
#[cfg(feature = "http")]
mod verdict;
