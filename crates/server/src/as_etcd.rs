//! How a member differs when it was started with etcd's flags (`tenure etcd`).
//!
//! Two differences concern trust. In etcd, the scheme of a peer URL decides whether members use
//! TLS, so a member with an `http://` peer URL generates no cluster secret. And a new member has no
//! join token, so it requests its identity from the members in `--initial-cluster`
//! (`peers/invite.rs`).

use tenure_runtime::config::SOURCE_MEMBERS_FILE;
use tenure_runtime::driver::disk_fs::FsDisk;
use tenure_runtime::peers::invite;
use tenure_runtime::peers::join_token::JoinToken;
use tenure_runtime::{Config, StartError};

/// Determines which member this is. In etcd, only the flags of the first start decide that; later
/// starts may pass a different name or token.
pub(crate) async fn resolve_identity(
    config: &mut Config,
    disk: &mut FsDisk,
) -> Result<(), StartError> {
    let Some(etcd) = &config.as_etcd else { return Ok(()) };
    if let Some((name, token)) = tenure_replica::read_name(disk)? {
        if config.cluster_token.escape_default().to_string() != token {
            config.cluster_token = token;
        }
        if config.name.escape_default().to_string() != name {
            tracing::info!("the member in the data directory keeps its name {name}");
            rename(config, name);
        }
        return Ok(());
    }
    if etcd.is_added {
        let text = invite::request_token(config).await?;
        let token = JoinToken::decode(&text).map_err(StartError::Join)?;
        tracing::info!("the other members know this one as {}", token.name);
        config.name = token.name;
        config.cluster.clear();
        config.join = Some(text);
    }
    Ok(())
}

/// Refuses the first start of migrated or restored data, if the flags lack members that probably
/// have a copy too. kubeadm lists only the earlier members on each machine.
pub(crate) fn check_list_for_copy(config: &Config) -> Result<(), StartError> {
    let Some(etcd) = &config.as_etcd else { return Ok(()) };
    let file = config.data_dir.join(SOURCE_MEMBERS_FILE);
    let listed = config.cluster.len().max(1);

    let reason = match std::fs::read_to_string(&file).unwrap_or_default().parse::<usize>() {
        Ok(had) if had > listed => {
            format!("the etcd had {had} members. For a smaller cluster, delete {}", file.display())
        }
        _ if etcd.is_added && listed == 1 => {
            "--initial-cluster-state is `existing`. For a single member, set it to `new`".to_owned()
        }
        _ => return Ok(()),
    };
    Err(StartError::Setting(format!(
        "copies of the data could become separate clusters: list all members in --initial-cluster, \
         on every machine. It has {listed}, but {reason}"
    )))
}

fn rename(config: &mut Config, name: String) {
    for entry in &mut config.cluster {
        if let Some((old, address)) = entry.split_once('=')
            && old == config.name
        {
            *entry = format!("{name}={address}");
        }
    }
    config.name = name;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_needs_as_many_members_as_its_source() {
        let directory = tempfile::tempdir().unwrap();
        let is_accepted = |listed, is_added| {
            let as_etcd = Some(crate::AsEtcd { is_added, ..Default::default() });
            let cluster = vec![String::new(); listed];
            check_list_for_copy(&Config {
                data_dir: directory.path().into(),
                as_etcd,
                cluster,
                ..Config::default()
            })
            .is_ok()
        };
        assert!(is_accepted(1, false) && !is_accepted(1, true));
        std::fs::write(directory.path().join(SOURCE_MEMBERS_FILE), "3").unwrap();
        assert!(!is_accepted(1, false) && !is_accepted(2, true) && is_accepted(3, true));
    }

    #[test]
    fn the_list_of_members_follows_a_new_name() {
        let cluster = ["a=h:1", "b=h:2"].map(str::to_owned).into();
        let mut config = Config { name: "b".to_owned(), cluster, ..Config::default() };
        rename(&mut config, "m7".to_owned());
        assert_eq!(
            (config.name.as_str(), config.cluster.as_slice()),
            ("m7", &["a=h:1".to_owned(), "m7=h:2".to_owned()][..])
        );
    }
}
