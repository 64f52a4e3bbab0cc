//! Macros and conversions for the types of this library.
//!
//! Most types are either a call with settings that runs when it is awaited, or a copy of a message
//! of the service with better types. These macros generate the boilerplate.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tenure_wire::tenure::v1;

/// Implements `IntoFuture` for a call builder, so that awaiting it runs the call.
macro_rules! awaitable {
    ($name:ident<'a> => $output:ty) => {
        impl<'a> ::std::future::IntoFuture for $name<'a> {
            type Output = $output;
            type IntoFuture = ::futures_util::future::BoxFuture<'a, $output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.run())
            }
        }
    };
}
pub(crate) use awaitable;

/// Generates builder methods: `fn wait(it, wait: Duration) { … }` becomes
/// `pub fn wait(self, wait: Duration) -> Self`.
macro_rules! setters {
    (impl $of:ty; $(
        $(#[$meta:meta])*
        fn $name:ident($it:ident $(, $argument:ident: $type:ty)* $(,)?) $change:block
    )*) => {
        impl $of {$(
            $(#[$meta])*
            #[must_use]
            pub fn $name(self $(, $argument: $type)*) -> Self {
                let mut $it = self;
                $change;
                $it
            }
        )*}
    };
}
pub(crate) use setters;

/// Declares structs that are converted from a protobuf message. A field without `=` has the same
/// name in the message. Its type decides how it is converted; see [`FromWire`].
macro_rules! mirror {
    ($(
        $(#[$meta:meta])*
        pub struct $name:ident from $message:ident: $wire:ty {$(
            $(#[$doc:meta])*
            pub $field:ident: $type:ty $(= $from:expr)?,
        )*}
    )*) => {$(
        $(#[$meta])*
        pub struct $name {$(
            $(#[$doc])*
            pub $field: $type,
        )*}

        impl From<$wire> for $name {
            fn from($message: $wire) -> Self {
                Self {$(
                    $field: $crate::transport::declare::FromWire::from_wire(
                        $crate::transport::declare::field!($message $field $(, $from)?)
                    ),
                )*}
            }
        }

        impl $crate::transport::declare::FromWire<$wire> for $name {
            fn from_wire(message: $wire) -> Self {
                message.into()
            }
        }
    )*};
}
pub(crate) use mirror;

macro_rules! field {
    ($message:ident $field:ident) => {
        $message.$field
    };
    ($message:ident $field:ident, $from:expr) => {
        $from
    };
}
pub(crate) use field;

/// Converts a protobuf message field into the field of a client struct.
pub(crate) trait FromWire<W> {
    fn from_wire(wire: W) -> Self;
}

macro_rules! identity_from_wire {
    ($($type:ty),*) => {$(
        impl FromWire<$type> for $type {
            fn from_wire(wire: $type) -> Self {
                wire
            }
        }
    )*};
}
identity_from_wire!(bool, u32, u64, String, Bytes);
identity_from_wire!(BTreeMap<String, String>, v1::IdempotencyBodyLost);

/// Durations are sent in milliseconds.
impl FromWire<u64> for Duration {
    fn from_wire(ms: u64) -> Self {
        Self::from_millis(ms)
    }
}

impl FromWire<Bytes> for Vec<u8> {
    fn from_wire(bytes: Bytes) -> Self {
        bytes.into()
    }
}

impl<W, T: FromWire<W>> FromWire<Option<W>> for Option<T> {
    fn from_wire(wire: Option<W>) -> Self {
        wire.map(T::from_wire)
    }
}

impl<W, T: FromWire<W>> FromWire<Vec<W>> for Vec<T> {
    fn from_wire(wire: Vec<W>) -> Self {
        wire.into_iter().map(T::from_wire).collect()
    }
}

/// Merges the two fields in which a value is sent, one for text and one for other bytes. At most
/// one is set.
pub(crate) fn either(text: String, bytes: Bytes) -> Bytes {
    if text.is_empty() { bytes } else { text.into() }
}

/// Converts zero, which means "not set", to `None`.
pub(crate) fn unless_zero(ms: u64) -> Option<u64> {
    Some(ms).filter(|ms| *ms > 0)
}
