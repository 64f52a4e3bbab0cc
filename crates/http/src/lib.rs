//! The HTTP server of a member: gRPC, JSON and web pages on one port.
//!
//! The APIs put their methods into a router, and `server` calls them over gRPC. `transcode` serves
//! the same methods as JSON, with the paths that the proto files define. An API with HTTP routes of
//! its own implements `server::HttpApi`.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod body;
pub mod json;
pub mod openapi;
pub mod origin_check;
pub mod pages;
pub mod server;
pub mod transcode;
pub mod web;
