//! `tenure check`: runs a program with one fault at each of its calls, and counts its effects.
//!
//! The program is the user's own, in any language, with or without Tenure. It talks to a temporary
//! server and to stand-ins for its providers, and each of those calls is a *point* at which a fault
//! can strike.
//!
//! # How it works
//!
//! 1. [`CheckFile`] says how to start and trigger the program, and describes its providers.
//! 2. `check` asks for two clean runs, and two for each provider's decline. From those, `baseline`
//!    learns the points, and the effects that belong to each response.
//! 3. `plan` lists one run for each fault at each point.
//! 4. `launch` gives each run a process of its own, which `isolation` cuts off from the machine.
//!    That process executes `run`, and returns an `Observation`.
//! 5. `verdict` compares the observation with the baseline, `fixes` chooses the advice, and
//!    [`Report`] tells the shortest story of each kind.
//!
//! Steps 2, 3 and 5 are plain functions of observations. Only `run` has sockets and clocks.
//!
//! # Limits
//!
//! Each run has one fault, and only calls over the network are points. Only the time of the server
//! and of the stand-ins can jump, so the program's own timeouts take real time.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod baseline;
mod check;
mod fields;
mod file;
mod fixes;
#[cfg_attr(not(target_os = "linux"), path = "isolation/unsupported.rs")]
mod isolation;
mod launch;
mod observation;
mod plan;
mod report;
mod run;
mod verdict;

pub use crate::check::{CheckError, Options, Progress, check};
pub use crate::file::{CheckFile, TEMPLATE};
pub use crate::launch::run_if_launched;
pub use crate::report::Report;
