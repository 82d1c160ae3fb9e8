//! Compares the two strings of registrations, and what is read from them, with golden files.

use std::fmt::Write;
use std::net::{IpAddr, Ipv6Addr};

use cairn_blocks::{BlockSize, ChunkHash, ChunkRule, FileHash, FileRule};
use cairn_index::{CacheNotes, Directory, Inexact, Lockstep, ReuseRule, Revision, Role, Tier, WorkerSpec};
use cairn_testkit::{golden, sources};

const PARAMETERS: [&str; 11] = [
    "address",
    "reuse",
    "notes",
    "revision",
    "domain",
    "salt",
    "lockstep",
    "group",
    "stages",
    "followers",
    "leaving",
];
const REUSE: ReuseRule = ReuseRule {
    recomputed_tokens: 16,
    sparse: true,
    sparse_tiers: true,
    unit: 32,
    end_tokens: 64,
    checks_hits: true,
};
const NOTES: CacheNotes = CacheNotes {
    inexact: Some(Inexact::Connector),
    named_tokens: Some(32_000),
};
/// Strings that no agent of this release writes.
const FOREIGN: [(&str, Option<&str>); 12] = [
    ("later; later=1; stages=2; flag", None),
    ("vllm; recomputes=many;;sparse;unit=1; unit=2", None),
    (
        "vllm; inexact=later; named_tokens=x; salt=xyz; stages=; lockstep=1; first_rank=x",
        None,
    ),
    (
        "vllm; inexact=unknown_group:new; revision=a; revision=b",
        Some("; revision=c; stages=3"),
    ),
    ("vllm; leaving=1; openai-compatible=1; sparse=0", None),
    ("vllm; revision=; followers=10.0.0.1,x; followers=::1", None),
    (
        "sglang",
        Some("; sparse; leaving; inexact=connector; openai-compatible"),
    ),
    (" sglang", None),
    ("lmcache", None),
    ("lmcache; chunk=256; hash=builtin; later=1", None),
    ("vllm; chunk=256; hash=blake3", None),
    (
        "directory of revision 0, later 1x16; chunk=16; hash=blake3",
        Some("; lists_ends"),
    ),
];

fn worker(role: Role, kind: &str, bootstrap: Option<&str>) -> WorkerSpec {
    WorkerSpec {
        role,
        engine_kind: kind.into(),
        bootstrap: bootstrap.map(str::to_owned),
        ..sources::engine("http://a:8000", "pool", 16, &[Tier::Gpu]).worker
    }
}

fn revision() -> Revision {
    Revision {
        engine: "engine 1.0".into(),
        model: "a;b".into(),
        ..Revision::default()
    }
}

fn lockstep(is_on: bool, has_group: bool) -> Lockstep {
    Lockstep {
        is_on: is_on.then_some(true),
        group: if has_group { "a, b".into() } else { String::new() },
        first_rank: if is_on { 4 } else { 0 },
        is_numbered: true,
    }
}

/// More than fit into a registration.
fn followers() -> Vec<IpAddr> {
    (1..40)
        .map(|last| Ipv6Addr::new(0xfd00, 0xaaaa, 0xbbbb, 0xcccc, 1, 2, 3, last).into())
        .collect()
}

/// An engine's worker with the parameters that `has` selects.
fn engine(family: &str, role: Role, has: impl Fn(&str) -> bool) -> WorkerSpec {
    let is_generic = family == "openai-compatible";
    let mut spec = worker(
        role,
        if is_generic { "vllm" } else { family },
        has("address").then_some("host:8998"),
    );
    if has("reuse") {
        spec.engine_kind += &REUSE.to_string();
    }
    if has("notes") {
        spec.engine_kind += &NOTES.to_string();
    }
    if is_generic {
        cairn_facts::set_generic(&mut spec);
    }
    if has("revision") {
        spec.set_revision(&revision());
    }
    spec.set_transfer_domain(if has("domain") { "zone-a" } else { "" });
    if has("salt") {
        cairn_facts::set_salt(&mut spec, 0xab);
    }
    spec.set_lockstep(&lockstep(has("lockstep"), has("group")));
    spec.set_stages(if has("stages") { 4 } else { 1 });
    if has("followers") {
        cairn_facts::set_followers(&mut spec, &followers());
    }
    if has("leaving") {
        spec.leave();
    }
    spec
}

fn stores() -> Vec<WorkerSpec> {
    let hashes = [
        ChunkHash::Builtin { seed: 0 },
        ChunkHash::Builtin { seed: 7 },
        ChunkHash::Sha256Cbor { seed: Some(0) },
        ChunkHash::Blake3,
    ];
    let rules = hashes.map(|hash| ChunkRule { tokens: 256, hash });
    let mut stores = Vec::from(rules.map(|rule| worker(Role::Store, &format!("lmcache; {rule}"), None)));
    for (hash, seed) in [
        (FileHash::VllmPickle, Some(7)),
        (FileHash::VllmCbor, None),
        (FileHash::Sglang, None),
    ] {
        let directory = Directory::new(FileRule::new(hash, 2, BlockSize::DEFAULT, seed).unwrap(), "a revision");
        for lists_ends in [false, true] {
            let mut store = worker(Role::Store, &directory.engine_kind(), None);
            if lists_ends {
                store.list_ends();
            }
            stores.push(store);
        }
    }
    stores
}

/// Both strings, and the facts that differ from those of a worker without parameters.
fn show(spec: &WorkerSpec) -> String {
    let facts = |spec: &WorkerSpec| {
        [
            format!("{:?}", spec.reuse_rule()),
            format!("{:?}", spec.cache_notes()),
            format!("revision {:?}", spec.revision()),
            format!("domain {:?}", spec.transfer_domain()),
            format!("salt {:?}", cairn_facts::salt(spec)),
            format!("{:?}", spec.lockstep()),
            format!("stages {}", spec.stages()),
            format!("followers {}", cairn_facts::followers(spec).count()),
            format!("leaving {}", spec.is_leaving()),
            format!("chunks {:?}", spec.chunk_rule()),
            format!("directory {:?}", spec.directory()),
            format!("lists ends {}", spec.lists_ends()),
        ]
    };
    let plain = facts(&worker(Role::Both, "vllm", None));
    let own = Vec::from_iter(facts(spec).into_iter().filter(|fact| !plain.contains(fact)));
    let (kind, bootstrap) = (&spec.engine_kind, &spec.bootstrap);
    format!(
        "{:?} {kind:?} {bootstrap:?}\n  {} {own:?}",
        spec.role,
        cairn_facts::engine_name(spec)
    )
}

#[test]
fn descriptions_are_written_and_read_as_released() {
    let mut text = String::new();
    for family in ["vllm", "sglang", "openai-compatible"] {
        for role in [Role::Both, Role::Prefill, Role::Decode] {
            let single = PARAMETERS.map(|only| engine(family, role, |name| name == only));
            for spec in [false, true]
                .map(|all| engine(family, role, |_| all))
                .iter()
                .chain(&single)
            {
                writeln!(text, "{}", show(spec)).unwrap();
            }
        }
    }
    let foreign = FOREIGN
        .iter()
        .flat_map(|(kind, bootstrap)| [Role::Both, Role::Store].map(|role| worker(role, kind, *bootstrap)));
    for spec in stores().into_iter().chain(foreign) {
        writeln!(text, "{}", show(&spec)).unwrap();
    }
    golden("../index/tests/golden/descriptions.txt", text);
}
