//! Tests of the state machine through its public interface. Each of the `scripts/*.txt` shows one
//! rule.
#![allow(clippy::unwrap_used)]

mod access;
mod archive;
mod budget;
mod cleanups;
mod cluster;
mod commands;
mod consul;
mod crashes;
mod deadlocks;
mod deletions;
mod frozen;
mod frozen_logs;
mod full_memory;
mod golden;
mod growth;
mod holds;
mod job_changes;
mod job_progress;
mod job_steps;
mod job_waits;
mod limits;
mod lost_period;
mod memory;
mod missed_ticks;
mod native;
mod outages;
mod outside_view;
mod owners;
mod retry_period;
mod sales;
mod script;
mod tenant_rates;
mod tree;
mod unfinished;
#[cfg(debug_assertions)]
mod visits;
mod work;
