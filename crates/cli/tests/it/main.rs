//! Tests of the command line and of a running server, with the real binary. They are one program,
//! because linking a program for each file would take too long.

#![allow(clippy::unwrap_used, reason = "tests may panic")]
#![cfg(target_os = "linux")]

#[path = "../../../server/tests/it/caller.rs"]
mod caller;
mod common;

mod access;
mod audit;
mod backup;
mod bad_input;
mod batch;
mod caller_rights;
mod commands;
mod completion;
mod config;
mod continuous;
mod counter;
mod data_dir;
mod days;
mod disks;
mod divergence;
mod elect;
mod etcd;
mod examples;
mod fences;
mod files;
mod formats;
mod frozen;
mod gate;
mod health;
mod http;
mod idem_keys;
mod idem_layers;
mod limits;
mod lock;
mod lost_period;
mod members;
mod migrate;
mod nesting;
mod once;
mod peer_port;
mod queue;
mod queue_lines;
mod recipes;
mod records;
mod refusals;
mod rejoin;
mod relay;
mod reserve;
mod rust_client;
mod rust_examples;
mod rust_leases;
mod rust_once;
mod rust_steps;
mod rust_testing;
mod rust_worker;
mod s3;
mod schedule;
mod serve;
mod service;
mod slips;
mod streams;
mod stuck;
mod supervise;
mod tls;
mod tour;
mod transports;
mod txn;
#[cfg(debug_assertions)]
mod unfinished;
mod upgrade;
mod verbs;
mod znodes;
mod zoo_cfg;
