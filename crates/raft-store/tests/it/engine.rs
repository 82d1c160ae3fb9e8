//! Tests of the sled log engine: conformance, SIGKILL, power cuts, damaged files, full disks.

mod damage;
mod kill;
#[cfg(target_os = "linux")]
mod power_cut;
#[cfg(target_os = "linux")]
mod simulated_disk;
mod writer;

use std::path::Path;
use std::sync::mpsc::channel;

use cairn_raft_store::{EngineError, LogEngine, Record, SledEngine, VALUE_BYTES_MAX};

/// Record `index` of an epoch. The size depends on the index, and the content can be checked.
fn record(index: u64, epoch: u64) -> Record {
    let len = match index % 7 {
        0 => 64 << 10,
        1..=3 => 200,
        4 => 1,
        5 => 9_000,
        _ => 200 << 10,
    };
    let mut value = vec![(index % 251) as u8; len + 16];
    value[..8].copy_from_slice(&index.to_le_bytes());
    value[8..16].copy_from_slice(&epoch.to_le_bytes());
    Record {
        index,
        value: value.into(),
    }
}

fn append(engine: &SledEngine, records: &[Record]) -> Result<(), EngineError> {
    let (sender, receiver) = channel();
    engine.append(records, Box::new(move |result| sender.send(result).unwrap()));
    receiver.recv().unwrap()
}

fn put(engine: &SledEngine, name: &str, value: &[u8]) -> Result<(), EngineError> {
    let (sender, receiver) = channel();
    engine.put(name, value, Box::new(move |result| sender.send(result).unwrap()));
    receiver.recv().unwrap()
}

/// Opens and recovers the engine, as the log store does. Here the purge mark is a plain number.
fn try_open(dir: &Path) -> Result<SledEngine, EngineError> {
    let engine = SledEngine::open(dir, 0)?;
    let purged = engine.get("purged")?;
    engine.recover(purged.map(|mark| u64::from_le_bytes(mark.as_ref().try_into().unwrap())))?;
    Ok(engine)
}

fn open(dir: &Path) -> SledEngine {
    try_open(dir).unwrap()
}

fn indexes(engine: &SledEngine, from: u64, to: u64, bytes: usize) -> Vec<u64> {
    engine
        .read(from, to, bytes)
        .unwrap()
        .iter()
        .map(|record| record.index)
        .collect()
}

#[test]
fn records_survive_truncation_purge_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    assert_eq!(engine.bounds().unwrap(), None);
    let all: Vec<Record> = (1..=30).map(|i| record(i, 0)).collect();
    append(&engine, &all[..10]).unwrap();
    append(&engine, &all[10..]).unwrap();
    assert_eq!(engine.bounds().unwrap(), Some((1, 30)));
    assert_eq!(engine.read(3, 9, usize::MAX).unwrap(), all[2..8]);
    assert_eq!(indexes(&engine, 6, 31, 1), vec![6], "at least one record is returned");
    assert!(indexes(&engine, 9, 9, 1).is_empty() && indexes(&engine, 31, 99, 1).is_empty());
    engine.truncate(25).unwrap();
    append(&engine, &[record(25, 1)]).unwrap();
    engine.purge(4, "purged", &4u64.to_le_bytes()).unwrap();
    put(&engine, "vote", b"7").unwrap();
    drop(engine);
    let engine = open(dir.path());
    assert_eq!(engine.bounds().unwrap(), Some((5, 25)));
    assert_eq!(
        engine.read(24, 26, usize::MAX).unwrap(),
        vec![record(24, 0), record(25, 1)]
    );
    assert_eq!(engine.get("purged").unwrap().unwrap(), 4u64.to_le_bytes().as_slice());
    assert_eq!(engine.get("vote").unwrap().unwrap(), b"7".as_slice());
    assert_eq!(engine.get("nothing").unwrap(), None);
    engine.purge(100, "purged", &100u64.to_le_bytes()).unwrap();
    assert_eq!(engine.bounds().unwrap(), None);
    append(&engine, &[record(101, 0)]).unwrap();
    assert_eq!(engine.bounds().unwrap(), Some((101, 101)));
}

/// A crash right after a purge can leave the purge mark on disk and the records too. Once new records follow, a gap
/// lies between the two.
#[test]
fn purged_records_that_came_back_are_removed_at_start() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let old: Vec<Record> = (1..=23).map(|i| record(i, 0)).collect();
    append(&engine, &old).unwrap();
    put(&engine, "purged", &1000u64.to_le_bytes()).unwrap();
    append(&engine, &[record(1001, 0)]).unwrap();
    drop(engine);
    let engine = open(dir.path());
    assert_eq!(engine.bounds().unwrap(), Some((1001, 1001)));
    drop(engine);
    assert_eq!(open(dir.path()).bounds().unwrap(), Some((1001, 1001)));
}

#[test]
fn gap_after_the_purge_mark_is_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    append(&engine, &[record(1, 0), record(2, 0), record(4, 0)]).unwrap();
    put(&engine, "purged", &1u64.to_le_bytes()).unwrap();
    drop(engine);
    let message = try_open(dir.path()).err().unwrap().to_string();
    assert!(message.contains("record 3 is missing"), "{message}");
}

#[test]
fn oversized_value_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let fits = Record {
        index: 1,
        value: vec![1; VALUE_BYTES_MAX].into(),
    };
    append(&engine, &[fits]).unwrap();
    let large = Record {
        index: 2,
        value: vec![1; VALUE_BYTES_MAX + 1].into(),
    };
    assert!(matches!(append(&engine, &[large]), Err(EngineError::TooLarge { .. })));
    assert_eq!(std::fs::read_dir(dir.path().join("blobs")).unwrap().count(), 0);
}

fn blobs(dir: &Path) -> usize {
    std::fs::read_dir(dir.join("blobs")).unwrap().count()
}

/// Records as large as the largest batch that an agent may send.
fn large(index: u64) -> Record {
    Record {
        index,
        value: vec![(index % 251) as u8; 184 << 10].into(),
    }
}

#[test]
fn large_records_make_no_blob_files() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let all: Vec<Record> = (1..=120).map(large).collect();
    for record in &all {
        append(&engine, std::slice::from_ref(record)).unwrap();
        // The log store does this after each commit. sled then writes the first leaf again, which has the first records.
        engine.put_lazily("committed", &record.index.to_le_bytes()).unwrap();
        assert_eq!(blobs(dir.path()), 0, "at record {}", record.index);
    }
    engine.truncate(119).unwrap();
    engine.purge(2, "purged", &2u64.to_le_bytes()).unwrap();
    drop(engine);
    let engine = open(dir.path());
    assert_eq!(engine.read(1, u64::MAX, usize::MAX).unwrap(), all[2..118]);
    assert_eq!(blobs(dir.path()), 0);
}

/// The released version stored each record under one key, and sled moved leaves of large records to `blobs/`.
#[test]
fn log_with_blob_files_of_an_older_version_opens() {
    let dir = tempfile::tempdir().unwrap();
    let config = sled::Config::new()
        .path(dir.path())
        .segment_size(8 << 20)
        .flush_every_ms(None);
    let db = config.open().unwrap();
    let tree = db.open_tree("group-0").unwrap();
    let mut all = Vec::new();
    // sled removes such a file when writing the leaf again, so the loop stops at the first file.
    while blobs(dir.path()) == 0 {
        let record = large(all.len() as u64 + 1);
        assert!(record.index < 100, "sled keeps large leaves in its log");
        let stored = |value: &[u8]| [crc32fast::hash(value).to_le_bytes().as_slice(), value].concat();
        let key = [[1u8].as_slice(), &record.index.to_be_bytes()].concat();
        tree.insert(key, stored(&record.value)).unwrap();
        tree.insert(b"\0committed", stored(&record.index.to_le_bytes()))
            .unwrap();
        all.push(record);
    }
    db.flush().unwrap();
    drop((tree, db));
    let engine = open(dir.path());
    assert_eq!(engine.read(1, u64::MAX, usize::MAX).unwrap(), all);
    let last = all.len() as u64;
    engine.purge(last, "purged", &last.to_le_bytes()).unwrap();
    append(&engine, &[large(last + 1)]).unwrap();
    drop(engine);
    assert_eq!(
        open(dir.path()).read(1, u64::MAX, usize::MAX).unwrap(),
        [large(last + 1)]
    );
}
