//! The members' lists of revoked certificates, which are files beside the state.
//!
//! Each list that a member sends becomes an object that never expires. A restore joins them all, so
//! a certificate stays revoked even if only one member knew, or the restore goes back to an earlier
//! time.

use tenure_certs::RevocationList;

use crate::Error;
use crate::chain::part_id;
use crate::object_storage::Store;

/// `cluster` is an id in hexadecimal.
fn directory(cluster: &str) -> String {
    format!("{cluster}/shared/revoked")
}

pub(crate) async fn put(store: &Store, cluster: &str, list: &[u8]) -> Result<(), Error> {
    store.put(&format!("{}/{}", directory(cluster), part_id(store, list)), list).await
}

/// One file that revokes the certificates of all stored lists. Empty if there are none. `warn` gets
/// the reason for each list that is left out.
///
/// # Errors
/// If the store fails, or the key is wrong.
pub async fn read(store: &Store, cluster: &str, warn: impl Fn(String)) -> Result<Vec<u8>, Error> {
    let directory = directory(cluster);
    let mut lists = Vec::new();
    for name in store.list(&directory, "", |object| Some(object.name.to_owned())).await? {
        match store.get(&format!("{directory}/{name}")).await {
            Err(Error::Damaged(reason)) => warn(reason),
            list => lists.push(list?.to_vec()),
        }
    }
    Ok(RevocationList::merge(lists, warn))
}
