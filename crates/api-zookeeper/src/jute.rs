//! Jute, ZooKeeper's encoding: numbers are big-endian, and byte strings are prefixed with their
//! length. A length of -1 means null.

use tenure_machine::{AclEntry, Znode};

/// The input is not valid Jute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.0.split_at_checked(len).ok_or(Malformed)?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        self.take(N)?.try_into().map_err(|_| Malformed)
    }

    pub fn flag(&mut self) -> Result<bool, Malformed> {
        Ok(self.array::<1>()? != [0])
    }

    pub fn int(&mut self) -> Result<i32, Malformed> {
        self.array().map(i32::from_be_bytes)
    }

    pub fn long(&mut self) -> Result<i64, Malformed> {
        self.array().map(i64::from_be_bytes)
    }

    pub fn bytes(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        match self.int()? {
            -1 => Ok(None),
            len => self.take(usize::try_from(len).map_err(|_| Malformed)?).map(Some),
        }
    }

    /// Reads a string. Null becomes the empty string, because some clients send null for it.
    pub fn text(&mut self) -> Result<&'a str, Malformed> {
        std::str::from_utf8(self.bytes()?.unwrap_or_default()).map_err(|_| Malformed)
    }

    pub fn list<T>(
        &mut self,
        item: impl Fn(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        let count = usize::try_from(self.int()?.max(0)).unwrap_or_default();
        // Each item takes at least one byte, so reject a larger count before allocating memory.
        if count > self.0.len() {
            return Err(Malformed);
        }
        (0..count).map(|_| item(self)).collect()
    }

    pub fn acl(&mut self) -> Result<Vec<AclEntry>, Malformed> {
        self.list(|r| {
            Ok(AclEntry { perms: r.int()? as u32, scheme: r.text()?.into(), id: r.text()?.into() })
        })
    }
}

pub trait Write {
    fn put(&mut self, bytes: &[u8]);

    fn flag(&mut self, flag: bool) {
        self.put(&[u8::from(flag)]);
    }

    fn int(&mut self, number: i32) {
        self.put(&number.to_be_bytes());
    }

    fn long(&mut self, number: i64) {
        self.put(&number.to_be_bytes());
    }

    fn bytes(&mut self, bytes: Option<&[u8]>) {
        self.int(bytes.map_or(-1, |bytes| bytes.len() as i32));
        self.put(bytes.unwrap_or_default());
    }

    fn text(&mut self, text: &str) {
        self.bytes(Some(text.as_bytes()));
    }

    fn texts<T: AsRef<str>>(&mut self, texts: &[T]) {
        self.int(texts.len() as i32);
        texts.iter().for_each(|text| self.text(text.as_ref()));
    }

    /// Writes the `Stat` structure of a znode.
    fn stat(&mut self, node: &Znode) {
        self.long(node.created.0 as i64);
        self.long(node.changed.0 as i64);
        self.long(node.created_at.0 as i64);
        self.long(node.changed_at.0 as i64);
        self.int(node.version);
        // `cversion`, which increases whenever a child is created or deleted.
        self.int(node.creations.wrapping_mul(2).wrapping_sub(node.children as i32));
        self.int(node.acl_version);
        // `ephemeralOwner`. Like ZooKeeper, hide the special values of container and TTL znodes.
        self.long(node.session().map_or(0, |session| session.0 as i64));
        self.int(node.data.as_ref().map_or(0, |data| data.len() as i32));
        self.int(node.children as i32);
        self.long(node.children_changed.0 as i64);
    }
}

impl Write for Vec<u8> {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_false_length_is_malformed() {
        let read = |bytes: &'static [u8]| Reader(bytes).bytes();
        assert_eq!(read(&[0, 0, 0, 1, 7]), Ok(Some(&[7][..])));
        assert_eq!(read(&[255, 255, 255, 255]), Ok(None));
        for wrong in [&[0, 0, 0, 2, 7][..], &[255, 255, 255, 254], &[0, 0]] {
            assert_eq!(read(wrong), Err(Malformed));
        }
        assert_eq!(Reader(&[127, 255, 255, 255, 0]).list(Reader::flag), Err(Malformed));
    }
}
