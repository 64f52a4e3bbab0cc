//! The APIs of a member: etcd's and the native one over gRPC, JSON over HTTP for both, and pages.

pub(crate) mod audited;
pub(crate) mod consul;
pub(crate) mod etcd;
pub(crate) mod health;
pub(crate) mod http;
pub mod json;
pub(crate) mod native;
pub(crate) mod openapi;
pub mod pages;
#[cfg(test)]
mod toy;
pub mod transcode;
pub(crate) mod web;
pub(crate) mod zookeeper;
