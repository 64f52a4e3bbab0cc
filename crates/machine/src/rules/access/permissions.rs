//! Converts permissions, which allow verbs on a range of names, to and from API messages.

use tenure_wire::tenure::v1;

use crate::entry::rule_error::{RuleError, ensure};
use crate::tables::permissions::Verb;
use crate::tables::schema::{KINDS, Kind, Permission};
use crate::types::*;

impl Permission {
    /// Whether both permissions cover the same names, even if their verbs differ.
    pub(super) fn has_same_scope(&self, other: &Self) -> bool {
        (self.namespace, self.kind, &self.key, &self.range_end)
            == (other.namespace, other.kind, &other.key, &other.range_end)
    }

    /// Parses a permission message. The kind `all` expands to one permission for each kind.
    pub(super) fn read(
        message: &v1::Permission,
        namespace: NamespaceId,
    ) -> Result<Vec<Self>, RuleError> {
        let kinds = Self::parse_kinds(&message.kind)?;

        // As in etcd, the range from `[0]` to `[0]` has all names, and an empty end means one name.
        let (key, range_end): (Box<[u8]>, Box<[u8]>) = match (&*message.name, &*message.prefix) {
            _ if !message.key.is_empty() => ((*message.key).into(), (*message.range_end).into()),
            ("", "") => ([0].into(), [0].into()),
            ("", prefix) => (prefix.as_bytes().into(), end_of_prefix(prefix.as_bytes())),
            (name, "") => (name.as_bytes().into(), [].into()),
            _ => {
                return Err(RuleError::invalid(
                    "permission.name",
                    "specify a name or a prefix, not both",
                ));
            }
        };

        if kinds.iter().any(|kind| kind.is_cluster_wide()) {
            let is_named = *key != [0] || *range_end != [0];
            ensure(
                !is_named,
                "permission.name",
                "this kind belongs to the whole cluster and has no names",
            )?;
            let reason = "this kind belongs to the whole cluster, not to a namespace";
            ensure(namespace == NamespaceId::DEFAULT, "permission.namespace", reason)?;
        }

        let bit = |is_set: bool, verb: Verb| if is_set { verb as u8 } else { 0 };
        let verbs = bit(message.read, Verb::Read)
            | bit(message.write, Verb::Write)
            | bit(message.manage, Verb::Manage);
        let permission =
            |kind| Self { namespace, kind, key: key.clone(), range_end: range_end.clone(), verbs };
        Ok(kinds.into_iter().map(permission).collect())
    }

    /// The kind with this name. `all` stands for every kind that belongs to a namespace.
    fn parse_kinds(name: &str) -> Result<Vec<Kind>, RuleError> {
        let kinds: Vec<Kind> = match name {
            "all" => {
                KINDS.iter().map(|(kind, _)| *kind).filter(|kind| !kind.is_cluster_wide()).collect()
            }
            _ => KINDS.iter().filter(|(_, known)| *known == name).map(|(kind, _)| *kind).collect(),
        };

        let reason = format!("the kind must be `all` or one of {}", kind_names());
        ensure(!kinds.is_empty(), "permission.kind", &reason)?;
        Ok(kinds)
    }

    pub(super) fn to_message(&self, namespace: String) -> v1::Permission {
        let [read, write, manage] = Verb::ALL.map(|verb| self.verbs & verb as u8 != 0);
        let mut message = v1::Permission {
            kind: self.kind.name().to_owned(),
            read,
            write,
            manage,
            namespace,
            ..Default::default()
        };
        let text = std::str::from_utf8(&self.key).ok();
        match text {
            _ if *self.key == [0] && *self.range_end == [0] => {}
            Some(name) if self.range_end.is_empty() => message.name = name.to_owned(),
            Some(prefix) if self.range_end == end_of_prefix(&self.key) => {
                message.prefix = prefix.to_owned()
            }
            _ => {
                message.key = self.key.to_vec().into();
                message.range_end = self.range_end.to_vec().into();
            }
        }
        message
    }
}

fn kind_names() -> String {
    KINDS.map(|(_, name)| name).join(", ")
}

/// The exclusive end of the range of names with this prefix, like etcd's `range_end`.
pub(super) fn end_of_prefix(prefix: &[u8]) -> Box<[u8]> {
    match prefix.iter().rposition(|byte| *byte != u8::MAX) {
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            end.into()
        }
        None => [0].into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_round_trip_through_messages() {
        let given = [
            v1::Permission {
                kind: "locks".into(),
                prefix: "jobs/".into(),
                write: true,
                ..Default::default()
            },
            v1::Permission {
                kind: "queues".into(),
                name: "mails".into(),
                read: true,
                manage: true,
                ..Default::default()
            },
            v1::Permission { kind: "keys".into(), read: true, ..Default::default() },
        ];
        for message in given {
            let [permission] = &Permission::read(&message, NamespaceId::DEFAULT).unwrap()[..]
            else {
                panic!("one")
            };
            assert_eq!(permission.to_message(String::new()), message);
        }
        let all = v1::Permission { kind: "all".into(), read: true, ..Default::default() };
        assert_eq!(Permission::read(&all, NamespaceId::DEFAULT).unwrap().len(), 11);
        for kind in ["", "lock", "Keys"] {
            let wrong = v1::Permission { kind: kind.into(), ..Default::default() };
            assert!(Permission::read(&wrong, NamespaceId::DEFAULT).is_err(), "{kind}");
        }
        let named =
            v1::Permission { kind: "members".into(), name: "n1".into(), ..Default::default() };
        assert!(Permission::read(&named, NamespaceId::DEFAULT).is_err());
    }
}
