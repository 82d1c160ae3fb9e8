//! Access control: tenants, operators, and the keys of engines.

pub(crate) mod engine_keys;
pub(crate) mod key_file;
pub(crate) mod operator_auth;
pub(crate) mod rule;
pub(crate) mod tenants;
