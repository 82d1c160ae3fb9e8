//! Compares the two strings of registrations, and what is read from them, with golden files.

use std::fmt::Write;
use std::net::{IpAddr, Ipv6Addr};

use cairn_blocks::{BlockSize, ChunkHash, ChunkRule, FileHash, FileRule};
use cairn_index::{
    CacheNotes, Description, Directory, EngineType, Inexact, Lockstep, Packed, ReuseRule, Revision, Role, Tier,
    WorkerSpec,
};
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

fn worker(role: Role, description: Packed) -> WorkerSpec {
    WorkerSpec {
        role,
        description,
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
    let mut description = Description {
        engine: EngineType::from_name(family).unwrap(),
        has_rust_front: false,
        bootstrap: has("address").then(|| "host:8998".into()),
        peer_tier: cairn_index::PeerTier::default(),
        reuse: if has("reuse") { REUSE } else { ReuseRule::default() },
        notes: if has("notes") { NOTES } else { CacheNotes::default() },
        revision: has("revision").then(|| revision().to_string()),
        transfer_domain: has("domain").then(|| "zone-a".into()),
        salt: has("salt").then_some(0xab),
        caching: cairn_index::Caching::default(),
        has_unindexed_store: false,
        lockstep: lockstep(has("lockstep"), has("group")),
        stages: if has("stages") { 4 } else { 1 },
        followers: if has("followers") { followers() } else { Vec::new() },
        pod: None,
        is_leaving: has("leaving"),
    };
    // The file's engines with all parameters have only the followers that end within 896 bytes.
    while has("reuse") && description.clone().pack().kind_text().len() > 896 + "; leaving".len() {
        description.followers.pop();
    }
    let packed = description.pack();
    worker(role, received(packed.kind_text(), packed.bootstrap_text()))
}

fn received(kind: &str, bootstrap: Option<&str>) -> Packed {
    Packed::parse(kind, bootstrap.map(str::to_owned))
}

fn stores() -> Vec<WorkerSpec> {
    let hashes = [
        ChunkHash::Builtin { seed: 0 },
        ChunkHash::Builtin { seed: 7 },
        ChunkHash::Sha256Cbor { seed: Some(0) },
        ChunkHash::Blake3,
    ];
    let rules = hashes.map(|hash| ChunkRule { tokens: 256, hash });
    let mut stores = Vec::from(rules.map(|rule| worker(Role::Store, Packed::of_chunks(rule))));
    for (hash, seed) in [
        (FileHash::VllmPickle, Some(7)),
        (FileHash::VllmCbor, None),
        (FileHash::Sglang, None),
    ] {
        let directory = Directory::new(FileRule::new(hash, 2, BlockSize::DEFAULT, seed).unwrap(), "a revision");
        for lists_ends in [false, true] {
            stores.push(worker(Role::Store, Packed::of_directory(directory, lists_ends)));
        }
    }
    stores
}

/// Both strings, and the facts that differ from those of a worker without parameters.
fn show(spec: &WorkerSpec) -> String {
    let facts = |spec: &WorkerSpec| {
        [
            format!("{:?}", spec.description.reuse),
            format!("{:?}", spec.description.notes),
            format!("revision {:?}", spec.description.revision.as_deref()),
            format!("domain {:?}", spec.description.transfer_domain.as_deref()),
            format!("salt {:?}", spec.description.salt),
            format!("{:?}", spec.description.lockstep),
            format!("stages {}", spec.description.stages),
            format!("followers {}", spec.description.followers.len()),
            format!("leaving {}", spec.description.is_leaving),
            format!("chunks {:?}", spec.chunk_rule()),
            format!("directory {:?}", spec.directory()),
            format!("lists ends {}", spec.lists_ends()),
        ]
    };
    let plain = facts(&worker(Role::Both, Packed::default()));
    let own = Vec::from_iter(facts(spec).into_iter().filter(|fact| !plain.contains(fact)));
    let (kind, bootstrap) = (spec.description.kind_text(), spec.description.bootstrap_text());
    format!(
        "{:?} {kind:?} {bootstrap:?}\n  {} {own:?}",
        spec.role,
        spec.engine_type().as_str()
    )
}

/// Agents list the followers before they have seen an event.
#[test]
fn facts_from_events_displace_no_follower() {
    let mut spec = engine("vllm", Role::Both, |name| name == "followers");
    let listed = spec.description.followers.clone();
    spec.describe(|description| (description.reuse, description.notes) = (REUSE, NOTES));
    assert_eq!(received(spec.description.kind_text(), None).followers, listed);
}

#[test]
fn pod_is_read_as_written_and_needs_a_number() {
    for pod in [0, 0xab, u64::MAX] {
        let mut spec = engine("vllm", Role::Both, |_| true);
        spec.describe(|description| description.pod = Some(pod));
        let text = spec.description.kind_text();
        assert!(
            text.contains(&format!("; pod={pod:016x};")) && text.len() <= 1_024,
            "{text}"
        );
        assert_eq!(received(text, None).pod, Some(pod));
    }
    for text in ["vllm", "vllm; pod", "vllm; pod=", "vllm; pod=xyz"] {
        assert_eq!(received(text, None).pod, None, "{text}");
    }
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
        .flat_map(|(kind, bootstrap)| [Role::Both, Role::Store].map(|role| worker(role, received(kind, *bootstrap))));
    for spec in stores().into_iter().chain(foreign) {
        writeln!(text, "{}", show(&spec)).unwrap();
    }
    golden("tests/golden/descriptions.txt", text);
}
