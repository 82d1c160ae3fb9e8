//! Generated gRPC types, and their conversion to and from the types of the index.
//!
//! Services convert requests with [`TryFrom`], which treats requests as untrusted input: sizes are limited, and errors
//! name the field. Replies are converted with [`From`].

mod author;
mod convert;
mod episodes;
mod finding;
mod router;

pub use convert::{BatchAnswer, RegisterAnswer, WireError, check_push, check_reused, check_soft, limits};

#[allow(missing_docs, clippy::all, clippy::pedantic)]
#[rustfmt::skip]
pub mod v1;
pub use author::{author_of, with_author};
pub use episodes::{Episodes, Step, StepKind};
pub use router::{FORGET_ROUTER, router_place};

/// Builds a protobuf message whose type is `non_exhaustive`, as Envoy's are. The other fields have their defaults.
#[macro_export]
macro_rules! message {
    ($($name:ident)::+ { $($field:ident $(: $value:expr)?),+ $(,)? }) => {{
        let mut message = <$($name)::+>::default();
        $(message.$field = $crate::message!(@value $field $($value)?);)+
        message
    }};
    (@value $field:ident) => {
        $field
    };
    (@value $field:ident $value:expr) => {
        $value
    };
}
