//! The paths in a directory of KV files: engines' paths are read exactly, and no other path counts as theirs.

use cairn_agent::testing::file_names::{ChunkFile, DirectoryKind, FileKind, Writer, directory, file};
use cairn_testkit::damage::each_damaged;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

const MODELS: [&str; 4] = ["m", "Qwen_Qwen3-8B", "_models_a_r1.bin", "x-dtype_y_0_1"];

#[test]
fn random_paths_of_engines_are_read_exactly() {
    for seed in 0..2_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let hash: u64 = random.random();
        let digest = format!("{hash:016x}{:048x}", random.random::<u128>());
        let folder = *[
            "",
            "v1",
            "2027.01_a",
            "org/m/v1",
            ".v1",
            "qwen_1a2b3c4d5e6f",
            "a_0123456789ab_r1",
        ]
        .choose(&mut random)
        .unwrap();
        let at = if folder.is_empty() {
            String::new()
        } else {
            format!("{folder}/")
        };
        let model = *MODELS.choose(&mut random).unwrap();
        let rank = random.random_range(0..8);
        let chunk = |writer| Some(FileKind::Chunk(ChunkFile { folder, hash, writer }));

        let settings = &format!("{model}_{:012x}", random.random::<u32>());
        let group = random.random_range(0..40);
        let leaf = format!("{at}{settings}_r{rank}/{}/{}_g{group}", &digest[..3], &digest[3..5]);
        assert_eq!(
            file(&format!("{leaf}/{digest}.bin")),
            chunk(Writer::Vllm { settings, rank, group })
        );
        assert_eq!(
            file(&format!("{leaf}/{digest}.bin_{seed}.tmp")),
            Some(FileKind::Temporary)
        );
        assert_eq!(directory(&leaf), Some(DirectoryKind::Leaf));
        assert_eq!(directory(&format!("{at}{settings}")), Some(DirectoryKind::Settings));

        let namespace = if random.random() {
            format!("namespace-{seed:024x}/")
        } else {
            String::new()
        };
        let dtype = *["bfloat16", "float8_e4m3fn"].choose(&mut random).unwrap();
        for (ranks, part) in [
            (String::new(), (0, 1)),
            (format!("_{rank}_8"), (rank, 8)),
            (format!("_{rank}_8_2_1"), (8 + rank, 16)),
            (format!("_cp{rank}_8"), (rank, 8)),
            (format!("_2_1_tp8_dcp{rank}_8_page64"), (2 * rank + 1, 16)),
        ] {
            let format = *["", "-hnd", "-unified-token-major"].choose(&mut random).unwrap();
            let path = format!("{at}{namespace}{digest}_{model}{format}-dtype_{dtype}{ranks}.bin");
            assert_eq!(file(&path), chunk(Writer::Sglang { model, part }), "{path}");
            assert_eq!(file(&format!("{path}.tmp.1.2.{seed:x}")), Some(FileKind::Temporary));
        }
        let state = format!("{at}{namespace}{digest}.mamba_{model}-dtype_{dtype}_0_1.bin");
        assert_eq!(file(&state), chunk(Writer::SglangState { model, part: (0, 1) }));
        let unified = format!("{at}{namespace}{digest}_ukv1-{seed:016x}_L0-32_H{rank}.bin");
        assert_eq!(file(&unified), chunk(Writer::Unknown));
    }
}

#[test]
fn damaged_path_counts_only_with_a_digest_in_its_place() {
    let digest = "abcde".repeat(13);
    let digest = &digest[..64];
    let samples = [
        format!("v1/m_0123456789ab_r0/abc/de_g0/{digest}.bin"),
        format!("namespace-{}/{digest}_m-dtype_bfloat16_0_1.bin", &digest[..24]),
    ];
    each_damaged(&samples.each_ref().map(String::as_bytes), 5_000, |bytes| {
        let path = String::from_utf8_lossy(bytes);
        if let Some(FileKind::Chunk(chunk)) = file(&path) {
            let (parent, name) = path.rsplit_once('/').unwrap_or(("", &path));
            assert!(
                name.starts_with(&format!("{:016x}", chunk.hash)) && name.strip_suffix(".bin").is_some(),
                "{path}"
            );
            assert!(parent.is_empty() || directory(parent).is_some(), "{path}");
            assert!(!parent.split('/').any(|part| part == ".."), "{path}");
        }
    });
    for path in [
        format!("{digest}.bin"),
        format!("uploads/{digest}_pytorch_model.bin"),
        format!("{digest}_shard_0_8.bin"),
        format!("{digest}.v2_dtype_fp16.bin"),
        format!(".snapshot/daily/{digest}_m-dtype_bfloat16_0_1.bin"),
        format!("../{digest}_m-dtype_bfloat16_0_1.bin"),
        format!("m_0123456789ab_r0/abc/ff_g0/{digest}.bin"),
        format!("{digest}_m-dtype_bfloat16_0_1.bin.bak"),
        "m_0123456789ab/config.json".to_owned(),
        "model.bin".to_owned(),
    ] {
        assert_eq!(file(&path), None, "{path}");
    }
}
