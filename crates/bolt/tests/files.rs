//! Intact files are read back, and damaged ones are refused.

#![allow(clippy::unwrap_used)]

use std::io::Cursor;
use tenure_bolt::etcd::{self, Access, Lease, Metadata, RevisionId};
use tenure_bolt::{Error, Reader, Writer};
use tenure_wire::etcd::authpb::{Permission, Role, User};
use tenure_wire::etcd::mvccpb::KeyValue;

type Items = Vec<(Vec<u8>, Vec<u8>)>;

fn write(buckets: &[(&str, Items)]) -> Vec<u8> {
    let mut size = Writer::measuring();
    for (name, items) in buckets {
        size.bucket(name.as_bytes()).unwrap();
        items.iter().for_each(|(key, value)| size.sized(key, value.len()).unwrap());
    }
    let size = size.finish().unwrap();
    let mut bytes = Vec::new();
    let mut file = Writer::new(&mut bytes, size).unwrap();
    for (name, items) in buckets {
        file.bucket(name.as_bytes()).unwrap();
        items.iter().for_each(|(key, value)| file.item(key, value).unwrap());
    }
    assert_eq!(file.finish().unwrap(), size);
    assert_eq!(bytes.len() as u64, size);
    bytes
}

fn read(bytes: &[u8], name: &str) -> Result<Items, Error> {
    let mut items = Vec::new();
    let mut reader = Reader::open(Cursor::new(bytes), bytes.len() as u64)?;
    reader.for_each(name.as_bytes(), |key, value| {
        items.push((key.to_vec(), value.to_vec()));
        Ok(())
    })?;
    Ok(items)
}

fn items(count: usize, key_bytes: usize, value_bytes: impl Fn(usize) -> usize) -> Items {
    (0..count)
        .map(|i| (format!("{i:0key_bytes$}").into_bytes(), vec![i as u8; value_bytes(i)]))
        .collect()
}

#[test]
fn trees_of_every_height_are_read_back() {
    for (count, key_bytes) in
        [(0, 1), (1, 4), (3, 8), (200, 17), (20_000, 17), (600, 2_500), (9, 32_768)]
    {
        let many = items(count, key_bytes, |i| if i % 97 == 5 { 9_000 } else { i % 60 });
        let bytes = write(&[("a", Vec::new()), ("b", many.clone()), ("c", items(2, 2, |_| 0))]);
        assert_eq!(read(&bytes, "b").unwrap(), many, "{count} keys of {key_bytes}");
        assert_eq!(read(&bytes, "c").unwrap().len(), 2);
        assert!(
            read(&bytes, "a").unwrap().is_empty() && read(&bytes, "absent").unwrap().is_empty()
        );
    }
}

#[test]
fn input_that_does_not_fit_the_format_is_refused() {
    let mut file = Writer::measuring();
    assert!(file.sized(b"k", 1).is_err(), "no bucket has begun");
    file.bucket(b"b").unwrap();
    for (key, fits) in [(&b"k"[..], true), (b"k", false), (b"j", false), (b"", false), (b"l", true)]
    {
        assert_eq!(file.sized(key, 1).is_ok(), fits, "{}", key.escape_ascii());
        if !fits {
            file = Writer::measuring();
            file.bucket(b"b").unwrap();
            file.sized(b"k", 1).unwrap();
        }
    }
    let measured = write(&[("b", items(2, 4, |_| 10))]).len() as u64;
    let mut file = Writer::new(Vec::new(), measured).unwrap();
    file.bucket(b"b").unwrap();
    let more = (0..9_000).try_for_each(|i| file.item(format!("{i:09}").as_bytes(), b"value"));
    assert!(more.is_err(), "more than was measured");
}

/// Any bit of a file may be flipped, and any part may be missing. Reading it must finish quickly,
/// with an error or with different items.
#[test]
fn damaged_files_end_in_an_error() {
    let bytes = write(&[("a", items(5, 3, |_| 3)), ("b", items(700, 17, |i| i % 300))]);
    for cut in (0..bytes.len()).step_by(509) {
        assert!(read(&bytes[..cut], "b").is_err(), "cut at {cut}");
    }
    let (mut refused, mut tried) = (0, 0);
    for byte in (0..bytes.len()).filter(|byte| byte % 4096 < 64 || byte % 61 == 0) {
        let mut damaged = bytes.clone();
        damaged[byte] ^= 1 << (byte % 8);
        tried += 1;
        refused += usize::from(read(&damaged, "b").is_err());
    }
    assert!(refused > tried / 10, "{refused} of {tried}");
    let error = read(&vec![b'x'; 9_000], "b").unwrap_err().to_string();
    assert!(error.contains("not a database of etcd"), "{error}");
}

#[test]
fn a_page_cycle_ends_the_traversal() {
    let bytes = write(&[("b", items(700, 17, |_| 300))]);
    let at = |page: usize, at: usize| page * 4096 + at;
    let branch = (3..bytes.len() / 4096).find(|&page| bytes[at(page, 8)] == 1).unwrap();
    let mut circle = bytes.clone();
    circle[at(branch, 16 + 8)..at(branch, 16 + 16)].copy_from_slice(&(branch as u64).to_le_bytes());
    let error = read(&circle, "b").unwrap_err().to_string();
    assert!(error.contains("in a circle"), "{error}");
}

#[test]
fn the_second_meta_page_is_used_when_the_first_is_damaged() {
    let mut bytes = write(&[("b", items(5, 3, |_| 3))]);
    bytes[20] ^= 1;
    assert_eq!(read(&bytes, "b").unwrap().len(), 5);
    bytes[4096 + 20] ^= 1;
    assert!(matches!(read(&bytes, "b"), Err(Error::Foreign(_))));
}

#[test]
fn etcd_state_is_read_back() {
    let user = |name: &str| User {
        name: name.to_owned().into(),
        password: "$2a$10$".into(),
        roles: vec!["root".to_owned()],
        options: None,
    };
    let reader = Permission { perm_type: 0, key: "a".into(), range_end: "b".into() };
    let metadata = Metadata {
        cluster: Some(7),
        compacted: Some(2),
        index: 12,
        term: 3,
        leases: vec![
            Lease { id: 7, ttl: 60, remaining_ttl: 0 },
            Lease { id: -7, ttl: 60, remaining_ttl: 9 },
        ],
        access: Access {
            enabled: true,
            revision: 5,
            users: vec![user("ann"), user("root")],
            roles: vec![Role { name: "reader".into(), key_permission: vec![reader] }],
        },
    };
    let kv = |revision: i64| KeyValue {
        key: "k".into(),
        mod_revision: revision,
        lease: 7,
        ..KeyValue::default()
    };
    let changes = [(3, 0, false), (3, 1, false), (4, 0, true)].map(|(revision, sub, deleted)| {
        (RevisionId { revision, sub }, deleted, kv(revision as i64))
    });
    fn all<W: std::io::Write>(
        mut file: Writer<W>,
        metadata: &Metadata,
        changes: &[(RevisionId, bool, KeyValue)],
    ) -> u64 {
        etcd::write_before_keys(&mut file, &metadata.access).unwrap();
        for (at, deleted, kv) in changes {
            file.item(&etcd::change_key(*at, *deleted), &prost::Message::encode_to_vec(kv))
                .unwrap();
        }
        etcd::write_after_keys(&mut file, metadata).unwrap();
        file.finish().unwrap()
    }
    let size = all(Writer::measuring(), &metadata, &changes);
    let mut bytes = Vec::new();
    all(Writer::new(&mut bytes, size).unwrap(), &metadata, &changes);
    let mut reader = Reader::open(Cursor::new(&bytes), size).unwrap();
    let mut found = Vec::new();
    let read = etcd::read(&mut reader, |at, deleted, kv| {
        found.push((at, deleted, kv));
        Ok(())
    });
    assert_eq!((read.unwrap(), found.as_slice()), (metadata, &changes[..]));
}
