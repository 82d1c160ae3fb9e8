//! The addresses of an engine's further Pods, which have no API server. The agent registers the addresses as a worker
//! parameter, which the index and earlier releases ignore. Routers then know whose drain such a Pod waits for.

use std::net::IpAddr;

use cairn_index::{EngineType, Role, WorkerSpec};

const PARAMETER: &str = "followers=";
/// The index accepts 1,024 bytes in a field. The agent adds short parameters after the addresses.
const FIELD_BYTES_MAX: usize = 896;

/// Adds as many of the addresses to a registration as fit.
pub fn set_followers(spec: &mut WorkerSpec, addresses: &[IpAddr]) {
    for (at, address) in addresses.iter().enumerate() {
        let field = field_of_parameters(spec);
        let part = match at {
            0 => format!("; {PARAMETER}{address}"),
            _ => format!(",{address}"),
        };
        if field.len() + part.len() > FIELD_BYTES_MAX {
            return;
        }
        field.push_str(&part);
    }
}

/// The addresses in a registration.
pub fn followers(spec: &WorkerSpec) -> impl Iterator<Item = IpAddr> {
    let listed = parameters(spec, PARAMETER).flat_map(|list| list.split(','));
    listed.filter_map(|address| address.parse().ok())
}

/// The field to which parameters are added. Routers of the first release need the bare type of SGLang's decode workers.
pub(crate) fn field_of_parameters(spec: &mut WorkerSpec) -> &mut String {
    match (spec.engine_type(), spec.role) == (EngineType::Sglang, Role::Decode) {
        true => spec.bootstrap.get_or_insert_default(),
        false => &mut spec.engine_kind,
    }
}

/// The values of the parameters that begin with `prefix`.
pub(crate) fn parameters<'a>(spec: &'a WorkerSpec, prefix: &'static str) -> impl Iterator<Item = &'a str> {
    let fields = [Some(&spec.engine_kind), spec.bootstrap.as_ref()].into_iter().flatten();
    let all = fields.flat_map(|field| field.split(';').skip(1));
    all.filter_map(move |parameter| parameter.trim().strip_prefix(prefix))
}
