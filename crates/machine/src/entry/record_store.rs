//! What the log says about the record store. `rules/store` has the rules.

use crate::entry::coded::{coded_enum, coded_struct};
use crate::types::*;

coded_struct! {
    /// What the record store had for one name, and the mark that was read together with it.
    pub struct StoreLookup as "a lookup" {
        pub name: [u8; 16],
        pub writer: u64,
        pub mark: Revision,
        /// The encoded slot, if there was a row.
        pub slot: Option<Box<[u8]>>,
    }
}

coded_enum! {
    pub enum StoreOp as "an operation of the record store" {
        /// Lets the leader of this term copy under a random id, unless it has one. The first
        /// writer attaches the store.
        BeginWriter {
            writer: u64,
            /// The writers that the store's marks name, which must not be forgotten.
            in_use: Vec<u64>,
        } = 1,
        /// A member has read the cluster's own marks.
        Reached {
            member: MemberId,
        } = 2,
        /// Removes the files and row changes up to a revision that the store has.
        Drop {
            writer: u64,
            revision: Revision,
        } = 3,
        /// An operator has set all marks to `mark`, in a new epoch.
        Claim {
            epoch: u64,
            mark: Revision,
            /// The store had no marks, and so no records.
            was_empty: bool,
        } = 4,
        /// Stops using the store.
        Detach {
            accept_loss: bool,
        } = 5,
    }
}
