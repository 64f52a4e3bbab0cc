//! Reads just enough DER for the fields of certificates and revocation lists.
//!
//! The reader does not validate them: webpki does that where necessary.

pub const INTEGER: u8 = 0x02;
pub const BIT_STRING: u8 = 0x03;
pub(crate) const OCTETS: u8 = 0x04;
pub(crate) const OID: u8 = 0x06;
pub(crate) const UTC_TIME: u8 = 0x17;
pub(crate) const GENERALIZED_TIME: u8 = 0x18;
pub const SEQUENCE: u8 = 0x30;
pub(crate) const SET: u8 = 0x31;

/// Reads a sequence of DER values.
#[derive(Clone, Copy, Debug)]
pub struct DerReader<'a>(pub &'a [u8]);

impl<'a> DerReader<'a> {
    /// Returns the next value if it has this tag. Otherwise leaves the value unread.
    pub fn value(&mut self, tag: u8) -> Option<&'a [u8]> {
        let mut ahead = *self;
        let content = ahead.next().filter(|(found, _)| *found == tag)?.1;
        *self = ahead;
        Some(content)
    }

    /// Like `value`, but returns a reader for the contents of a constructed value.
    pub fn nested(&mut self, tag: u8) -> Option<Self> {
        self.value(tag).map(Self)
    }
}

/// Iteration stops at the first malformed value.
impl<'a> Iterator for DerReader<'a> {
    type Item = (u8, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let (&tag, rest) = self.0.split_first()?;
        let (&first, rest) = rest.split_first()?;
        let (len, rest) = match first {
            0..=0x7f => (usize::from(first), rest),
            0x81..=0x84 => {
                let (len, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
                (len.iter().fold(0, |len, byte| len << 8 | usize::from(*byte)), rest)
            }
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(len)?;
        self.0 = rest;
        Some((tag, content))
    }
}
