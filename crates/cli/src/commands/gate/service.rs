//! The name of a gate's service. It is part of the scope of each key, so a retry under another name
//! would run again.
//!
//! A gate with its own member stores the name in its directory. A gate on a shared cluster has no
//! such place, so it needs `--service`.

use std::collections::BTreeSet;
use std::path::Path;

use tenure_client::Client;
use tenure_client::http::percent_decoded;
use tenure_gate::SCOPE_PREFIX;

use crate::commands::find::RecordPages;
use crate::common::quoted;
use crate::error::{Failure, exit};

/// The file in a gate's directory that has the name.
const FILE: &str = "service";

/// The name of a gate on a shared cluster. `authority` is the application's address.
pub(super) fn on_shared_cluster(flag: Option<&str>, authority: &str) -> Result<String, Failure> {
    flag.map(str::to_owned).ok_or_else(|| {
        Failure::usage("a gate that keeps its keys in a shared cluster needs --service").hint(format!(
            "if this gate has run before, `--service {}` keeps its keys. Otherwise choose a name \
             that never changes, such as `--service shop`. With a new --data-dir and no \
             --endpoints, the gate keeps its keys by itself",
            quoted(authority)
        ))
    })
}

/// The name that a gate's directory has stored.
pub(super) fn stored(directory: &Path) -> Option<String> {
    std::fs::read_to_string(directory.join(FILE)).ok().filter(|name| !name.is_empty())
}

/// The name of a gate with its own member, which `client` reaches. The first start stores it.
pub(super) async fn in_own_directory(
    directory: &Path,
    client: &Client,
    flag: Option<&str>,
    authority: &str,
) -> Result<String, Failure> {
    let file = directory.join(FILE);
    if let Some(name) = stored(directory) {
        return match flag {
            Some(other) if other != name => Err(Failure::usage(format!(
                "{} has the keys of the service `{name}`, which `--service {other}` would not find",
                directory.display()
            ))
            .hint("leave out --service, or use another --data-dir for another service")),
            _ => Ok(name),
        };
    }

    // Without the file, the records show the name. So it needs no sync.
    let name = flag.unwrap_or(authority);
    check_no_keys_are_left_behind(directory, client, name).await?;
    std::fs::write(&file, name)
        .map_err(|error| Failure::new(exit::FAILURE, format!("{}: {error}", file.display())))?;
    Ok(name.to_owned())
}

/// Fails if the member has keys of gates, but none of the service `name`.
async fn check_no_keys_are_left_behind(
    directory: &Path,
    client: &Client,
    name: &str,
) -> Result<(), Failure> {
    let mut others = BTreeSet::new();
    let mut pages = RecordPages::new(client, None, "");
    while let Some(records) = pages.next().await? {
        let scopes = records.iter().filter_map(|record| record.scope.strip_prefix(SCOPE_PREFIX));
        let services = scopes.filter_map(|scope| Some(percent_decoded(scope.split_once(' ')?.0)));
        others.extend(services.map(String::from));
        if others.contains(name) {
            return Ok(());
        }
    }
    if others.is_empty() {
        return Ok(());
    }

    let flags = Vec::from_iter(others.iter().map(|other| format!("`--service {}`", quoted(other))));
    let reason = format!("{} has keys, but none of the service `{name}`", directory.display());
    Err(Failure::usage(reason).hint(format!("start once with {} to keep them", flags.join(" or "))))
}
