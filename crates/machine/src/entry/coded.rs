//! Macros that derive an encoding from a declaration: a struct is written as its fields in order,
//! and an enum as its variant number followed by the variant's fields.
//!
//! A type that is declared here has exactly one encoding, by the rules of `codec.rs`. The numbers
//! of variants are in the declaration and never change.
//!
//! The fields that a later cluster version has added to a struct are declared after it. They are
//! only written if one of them is set: first their [`version_mark`], and then they. The groups are
//! in the order of their versions, and the first fields come last. So a state of an older version
//! keeps its bytes, as long as no rule of that version sets them.
//!
//! These encodings have no format version. The code that stores a value writes one before it. A
//! name in brackets after a field's type is the function of `format0.rs` that reads its old form.

use crate::entry::codec::{DecodeError, Reader, Write};
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;
use tenure_wire::Plain;
use tenure_wire::tenure::v1;

/// A type with a stable binary encoding.
pub(crate) trait Coded: Sized {
    fn write(&self, b: &mut Vec<u8>);
    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError>;
}

/// A second encoding of a small number, which the codec never writes. So it differs from the start
/// of every struct whose first field is a number, a length, a flag or an enum.
pub(crate) const fn version_mark(cluster_version: u8) -> [u8; 2] {
    [0x80 + (cluster_version - 2), 0]
}

/// Declares a struct that is encoded as its fields, in order.
macro_rules! coded_struct {
    (
        $(#[$meta:meta])* $vis:vis struct $name:ident as $subject:literal {
            $($(#[$field_meta:meta])* $field_vis:vis $field:ident: $kind:ty $([$old:ident])?,)*
        }
        $(since version $version:literal {
            $($(#[$new_meta:meta])* $new_vis:vis $new:ident: $new_kind:ty,)+
        })*
    ) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq)]
        $vis struct $name {
            $($(#[$field_meta])* $field_vis $field: $kind,)*
            $($($(#[$new_meta])* $new_vis $new: $new_kind,)+)*
        }

        impl $crate::entry::coded::Coded for $name {
            fn write(&self, b: &mut Vec<u8>) {
                $(if $(self.$new != <$new_kind>::default())||+ {
                    b.extend_from_slice(&$crate::entry::coded::version_mark($version));
                    $($crate::entry::coded::Coded::write(&self.$new, b);)+
                })*
                $($crate::entry::coded::Coded::write(&self.$field, b);)*
            }

            fn read(
                r: &mut $crate::entry::codec::Reader<'_>,
                _: &'static str,
            ) -> Result<Self, $crate::entry::codec::DecodeError> {
                $(
                    $(let mut $new = <$new_kind>::default();)+
                    if r.skip(&$crate::entry::coded::version_mark($version)) {
                        $($new = $crate::entry::coded::Coded::read(r, $subject)?;)+
                        if $($new == <$new_kind>::default())&&+ {
                            let subject = $subject;
                            return Err($crate::entry::codec::DecodeError::Malformed { subject });
                        }
                    }
                )*
                Ok(Self {
                    $($field: $crate::entry::coded::read_field!(r, $subject $(, $old)?),)*
                    $($($new,)+)*
                })
            }
        }
    };
}

/// Declares an enum that is encoded as its variant number, followed by the variant's fields.
macro_rules! coded_enum {
    ($(#[$meta:meta])* $vis:vis enum $name:ident as $subject:literal {
        $($(#[$variant_meta:meta])* $variant:ident
            $(($kind:ty))?
            $({
                $($(#[$field_meta:meta])* $field:ident: $field_kind:ty $([$old:ident])?),* $(,)?
            })?
        = $number:literal,)*
    }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq)]
        $vis enum $name {
            $(
                $(#[$variant_meta])*
                $variant $(($kind))? $({ $($(#[$field_meta])* $field: $field_kind,)* })?,
            )*
        }

        impl $name {
            /// The names of all variants, so that a test can prove that it covers them.
            #[allow(dead_code, reason = "only the enums of commands are walked")]
            $vis const VARIANTS: &'static [&'static str] = &[$(stringify!($variant),)*];
        }

        impl $crate::entry::coded::Coded for $name {
            fn write(&self, b: &mut Vec<u8>) {
                match self {
                    $(Self::$variant
                        $(($crate::entry::coded::bound!(value, $kind)))?
                        $({ $($field,)* })?
                    => {
                        b.push($number);
                        $(<$kind as $crate::entry::coded::Coded>::write(value, b);)?
                        $($($crate::entry::coded::Coded::write($field, b);)*)?
                    })*
                }
            }

            fn read(
                r: &mut $crate::entry::codec::Reader<'_>,
                _: &'static str,
            ) -> Result<Self, $crate::entry::codec::DecodeError> {
                match r.byte($subject)? {
                    $($number => Ok(Self::$variant
                        $((<$kind as $crate::entry::coded::Coded>::read(r, $subject)?))?
                        $({
                            $($field: $crate::entry::coded::read_field!(r, $subject $(, $old)?),)*
                        })?
                    ),)*
                    number => Err($crate::entry::codec::DecodeError::UnknownNumber {
                        subject: $subject,
                        number: u64::from(number),
                    }),
                }
            }
        }
    };
}

/// Expands to `$name`. `coded_enum!` uses it to bind a variable only in variants that have a tuple
/// field.
macro_rules! bound {
    ($name:ident, $kind:ty) => {
        $name
    };
}

/// Reads a field. One that differs in format 0 names its reader for that format.
macro_rules! read_field {
    ($r:ident, $subject:literal) => {
        $crate::entry::coded::Coded::read($r, $subject)?
    };
    ($r:ident, $subject:literal, $old:ident) => {
        if $r.is_format_0() { $old($r)? } else { $crate::entry::coded::Coded::read($r, $subject)? }
    };
}

pub(crate) use {bound, coded_enum, coded_struct, read_field};

/// Implements `Coded` for the primitive types that `codec.rs` handles.
macro_rules! coded_by_codec {
    ($($kind:ty: |$it:ident, $b:ident| $write:expr, |$r:ident, $subject:ident| $read:expr;)*) => {
        $(impl Coded for $kind {
            fn write(&self, $b: &mut Vec<u8>) {
                let $it = self;
                $write;
            }

            fn read($r: &mut Reader<'_>, $subject: &'static str) -> Result<Self, DecodeError> {
                $read
            }
        })*
    };
}

coded_by_codec! {
    bool: |it, b| b.flag(*it), |r, subject| r.flag(subject);
    u8: |it, b| b.push(*it), |r, subject| r.byte(subject);
    u16: |it, b| b.varint(u64::from(*it)), |r, subject| narrow(r.varint(subject)?, subject);
    u32: |it, b| b.varint(u64::from(*it)), |r, subject| r.u32(subject);
    u64: |it, b| b.varint(*it), |r, subject| r.varint(subject);
    i32: |it, b| b.signed(i64::from(*it)), |r, subject| narrow(r.signed(subject)?, subject);
    i64: |it, b| b.signed(*it), |r, subject| r.signed(subject);
    Box<str>: |it, b| b.bytes(it.as_bytes()), |r, subject| r.text(subject);
    Arc<str>: |it, b| b.bytes(it.as_bytes()), |r, subject| r.text(subject).map(Into::into);
    Box<[u8]>: |it, b| b.bytes(it), |r, subject| r.boxed(subject);
    Arc<[u8]>: |it, b| b.bytes(it), |r, subject| Ok(r.bytes(subject)?.into());
}

fn narrow<A, B: TryFrom<A>>(number: A, subject: &'static str) -> Result<B, DecodeError> {
    B::try_from(number).map_err(|_| DecodeError::Malformed { subject })
}

/// Implements `Coded` for protobuf enums, which are written as their numbers.
macro_rules! coded_message_enums {
    ($($name:ty)*) => {
        $(impl Coded for $name {
            fn write(&self, b: &mut Vec<u8>) {
                (*self as i32).write(b);
            }

            fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
                let number = i32::read(r, subject)?;
                Self::try_from(number)
                    .map_err(|_| DecodeError::UnknownNumber { subject, number: number as u64 })
            }
        })*
    };
}

coded_message_enums!(v1::Health v1::OnUnknown v1::hold::State);

/// Implements `Coded` for stored protobuf messages, which are written with a length prefix.
macro_rules! coded_messages {
    ($($name:ident)*) => {
        $(impl Coded for v1::$name {
            fn write(&self, b: &mut Vec<u8>) {
                b.varint(self.encoded_len() as u64);
                self.append_to(b);
            }

            fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
                read_message(r, subject, 0)
            }
        })*
    };
}

coded_messages!(
    BackupStatus ClusterRestart RestorePoint
    ConfigAt ConfigRollout EnqueuedJob NamespaceQuota NewJob QueueSettings ReceiveRequest
    RegisteredInstance
    Schedule ScheduleAt ServiceInstance
);

/// Reads a protobuf message. If re-encoding it would be shorter than the input, the input has a
/// field from a later release, and is refused. `number` identifies the call in that error.
#[inline(never)]
pub(crate) fn read_message<M: Plain>(
    r: &mut Reader<'_>,
    subject: &'static str,
    number: u64,
) -> Result<M, DecodeError> {
    let bytes = r.bytes(subject)?;
    let message = M::from_bytes(Bytes::copy_from_slice(bytes))
        .map_err(|_| DecodeError::Malformed { subject })?;
    if message.encoded_len() != bytes.len() {
        return Err(DecodeError::UnknownNumber { subject: "a field of call", number });
    }
    Ok(message)
}

impl<const N: usize> Coded for [u8; N] {
    fn write(&self, b: &mut Vec<u8>) {
        b.extend_from_slice(self);
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        r.array(subject)
    }
}

impl<T: Coded> Coded for Box<T> {
    fn write(&self, b: &mut Vec<u8>) {
        (**self).write(b);
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        r.nested(|r| T::read(r, subject)).map(Self::new)
    }
}

impl<T: Coded> Coded for Arc<T> {
    fn write(&self, b: &mut Vec<u8>) {
        (**self).write(b);
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        T::read(r, subject).map(Self::new)
    }
}

impl<T: Coded> Coded for Option<T> {
    fn write(&self, b: &mut Vec<u8>) {
        b.option(self.as_ref(), |b, value| value.write(b));
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        r.option(subject, |r| T::read(r, subject))
    }
}

impl<T: Coded> Coded for Vec<T> {
    fn write(&self, b: &mut Vec<u8>) {
        b.list(self, |b, item| item.write(b));
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        r.nested(|r| r.list(subject, |r| T::read(r, subject)))
    }
}

impl<A: Coded, B: Coded> Coded for (A, B) {
    fn write(&self, b: &mut Vec<u8>) {
        self.0.write(b);
        self.1.write(b);
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        Ok((A::read(r, subject)?, B::read(r, subject)?))
    }
}

impl<T: Coded> Coded for std::collections::VecDeque<T> {
    fn write(&self, b: &mut Vec<u8>) {
        b.varint(self.len() as u64);
        self.iter().for_each(|item| item.write(b));
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        Vec::read(r, subject).map(Self::from)
    }
}

/// Reads a value that fills all of the bytes after its format version.
pub(crate) fn decode_all<T: Coded>(
    bytes: &[u8],
    format: u8,
    subject: &'static str,
) -> Result<T, DecodeError> {
    let mut r = Reader::new(bytes);
    r.format(format, subject)?;
    let value = T::read(&mut r, subject)?;
    r.finish(subject)?;
    Ok(value)
}

/// The encoding of a value.
pub(crate) fn encoded(value: &impl Coded) -> Vec<u8> {
    let mut b = Vec::new();
    value.write(&mut b);
    b
}

#[cfg(test)]
mod tests {
    use super::*;

    coded_struct! {
        struct Sample as "a pair" {
            number: u64,
            text: Box<str>,
        }
    }

    coded_enum! {
        enum Choice as "a choice" {
            Nothing = 0,
            Sample(Sample) = 7,
        }
    }

    #[test]
    fn values_round_trip_and_unknown_variants_are_refused() {
        let value = vec![Choice::Nothing, Choice::Sample(Sample { number: 300, text: "x".into() })];
        let bytes = encoded(&value);
        assert_eq!(bytes, [2, 0, 7, 0xac, 2, 1, b'x']);
        assert_eq!(Vec::<Choice>::read(&mut Reader::new(&bytes), "choices"), Ok(value));
        let unknown = Choice::read(&mut Reader::new(&[9]), "a choice");
        assert_eq!(unknown, Err(DecodeError::UnknownNumber { subject: "a choice", number: 9 }));
    }
}
