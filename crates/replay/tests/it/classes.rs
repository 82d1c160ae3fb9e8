//! Traces name priority classes, replays report each, and a plan measures the batch tokens to spare.

use std::fmt::Write as _;

use cairn_fleet::engine_model::{Micros, Timing};
use cairn_replay::trace::{ReadOptions, Trace, read};
use cairn_replay::{Options, Report, Run, run, spare_batch};
use cairn_routing::PolicyConfig;

fn open(text: &str, options: &ReadOptions<'_>) -> Trace {
    read("test", text.as_bytes(), options).unwrap()
}

/// The name and the priority of each row's class.
fn classes(trace: &Trace) -> Vec<(&str, i32)> {
    let classes = trace.rows.iter().map(|row| trace.class(row));
    classes.map(|class| (class.name.as_str(), class.priority)).collect()
}

#[test]
fn each_format_names_classes() {
    let values = ["Flex ", "", "priority", "auto", "-3.0", "evals"];
    let expected = [
        ("flex", -1),
        ("default", 0),
        ("priority", 1),
        ("default", 0),
        ("-3", -3),
        ("evals", 0),
    ];
    let formats = [
        (
            "timestamp_ms,prompt_tokens,completion_tokens,Priority Class\n",
            "AT,9,9,VALUE",
        ),
        (
            "",
            r#"{"timestamp":AT,"input_length":9,"output_length":9,"class":"VALUE"}"#,
        ),
        (
            "",
            r#"{"time_ms":AT,"request":{"service_tier":"VALUE"},"usage":{"prompt_tokens":9,"completion_tokens":9}}"#,
        ),
    ];
    for (header, line) in formats {
        let line = |(at, value): (usize, &&str)| line.replace("AT", &at.to_string()).replace("VALUE", value) + "\n";
        let text = header.to_owned() + &values.iter().enumerate().map(line).collect::<String>();
        let trace = open(&text, &ReadOptions::default());
        assert_eq!(classes(&trace), expected, "{text}");
        let summary = trace.summary().to_string();
        assert!(
            summary.contains(", class=") && summary.contains("--class NAME=NUMBER (evals)"),
            "{summary}"
        );
    }
}

#[test]
fn user_names_the_field_and_the_priorities() {
    let options = ReadOptions {
        fields: &["class=lane".parse().unwrap()],
        classes: &["Evals=-2".parse().unwrap(), "batch=3".parse().unwrap()],
        ..ReadOptions::default()
    };
    let table = "time_ms,input_tokens,output_tokens,lane\n0,9,9,evals\n1,9,9,batch\n";
    let lines = r#"{"timestamp":0,"input_length":9,"output_length":9,"lane":"evals"}
        {"timestamp":1,"input_length":9,"output_length":9,"lane":"batch"}"#;
    for text in [table, lines] {
        assert_eq!(classes(&open(text, &options)), [("evals", -2), ("batch", 3)]);
    }
}

#[test]
fn notes_name_each_unknown_class_and_each_unused_priority() {
    let options = ReadOptions {
        classes: &["eval=-2".parse().unwrap(), "voice=0".parse().unwrap()],
        ..ReadOptions::default()
    };
    let table = "time_ms,input_tokens,output_tokens,class\n0,9,9,evals\n1,9,9,voice\n2,9,9,crawl\n3,9,9,\n";
    let summary = open(table, &options).summary().to_string();
    for note in ["NAME=NUMBER (evals, crawl)", "--field class=NAME (eval)"] {
        assert!(summary.contains(note), "{summary}");
    }
}

#[test]
fn recording_keeps_classes_and_their_slos() {
    let line = |at: u32, more: &str| {
        let recorded = format!(r#"{{"outcome":"served","stream":true{more}}}"#);
        format!("{{\"timestamp\":{at},\"input_length\":9,\"output_length\":9,\"recorded\":{recorded}}}\n")
    };
    let text = line(0, "") + &line(1, r#","class":-1"#) + &line(2, r#","class":-2,"target_ttft_ms":900"#);
    let trace = open(&text, &ReadOptions::default());
    assert_eq!(classes(&trace), [("default", 0), ("-1", -1), ("-2 with SLO", -2)]);
    let is_background = trace.rows.iter().map(|row| trace.class(row).is_background);
    assert_eq!(Vec::from_iter(is_background), [false, true, false]);
    let alone = open(&line(1, r#","class":-1"#), &ReadOptions::default());
    assert!(!alone.class(&alone.rows[0]).is_background);
}

#[test]
fn field_with_many_values_makes_few_classes() {
    let mut text = "time_ms,input_tokens,output_tokens,class\n".to_owned();
    (0..1_000).for_each(|at| writeln!(text, "{at},9,9,course {at}").unwrap());
    let trace = open(&text, &ReadOptions::default());
    assert_eq!(trace.classes.len(), 32);
    assert!(trace.summary().to_string().contains("over 32 classes"));
}

/// A job of `batch` requests arrives at once. Chat begins after ten seconds, and lasts for a minute.
fn chat_and_job(chat_per_s: u32, batch: u32) -> Trace {
    let mut text = "time_ms,input_tokens,output_tokens,class\n0,280,128,interactive\n".to_owned();
    for at in 0..60 * chat_per_s {
        writeln!(text, "{},280,128,interactive", 10_000 + at * 1_000 / chat_per_s).unwrap();
    }
    (0..batch).for_each(|at| writeln!(text, "{at},770,{},batch", 300 + at * 37 % 400).unwrap());
    open(&text, &ReadOptions::default())
}

fn fleet(engines: u32) -> Options {
    let slo = Some(Micros::from_ms(500));
    Options {
        engines,
        max_num_seqs: 64,
        slots_known: true,
        timing: Some(Timing {
            step_base_s: 0.018,
            prefill_token_s: 7e-5,
            decode_sequence_s: 1e-4,
            decode_context_s: 2e-8,
            ..Timing::default()
        }),
        target: slo,
        slo_ttft: slo,
        ..Options::default()
    }
}

fn replay(trace: &Trace, policy: &str, options: &Options) -> Run {
    run(trace, &PolicyConfig::by_name(policy).unwrap(), 1, options, &mut |_| {}).unwrap()
}

#[test]
fn slos_judge_the_chat_and_not_the_job() {
    let trace = chat_and_job(4, 800);
    let options = Options {
        gives_up: true,
        ..fleet(2)
    };
    let [kv, plain] = ["kv", "least-requests"].map(|policy| replay(&trace, policy, &options));
    let [chat, job] = &kv.classes[..] else {
        panic!("{:?}", kv.classes)
    };
    assert_eq!(
        (chat.name.as_str(), chat.requests, job.requests),
        ("interactive", 241, 800)
    );
    assert_eq!(
        (chat.slo_attainment, job.slo_attainment),
        (kv.goodput.map(|good| good.request_share), None)
    );
    assert!(chat.slo_attainment > Some(0.95) && plain.classes[0].slo_attainment < Some(0.5));
    assert!(
        kv.simulated >= 1.0 && kv.backlog_s < 1.0 && job.output_tokens_per_s > 2_500.0,
        "{job:?}"
    );
    let table = Report::new(&trace, vec![kv]).table();
    assert!(table.contains("output tokens/s") && table.contains("batch"), "{table}");
    assert!(replay(&chat_and_job(1, 0), "kv", &fleet(2)).classes.is_empty());
}

#[test]
fn spare_tokens_are_what_a_real_job_gets() {
    let per_s = |trace: &Trace, engines| {
        let spare = spare_batch(trace, &fleet(engines)).unwrap().unwrap();
        spare.output_tokens_per_day as f64 / 86_400.0
    };
    let with_job = chat_and_job(4, 500);
    let real = replay(&with_job, "kv", &fleet(2)).classes[1].output_tokens_per_s;
    let spare = per_s(&with_job, 2);
    assert!(
        (0.85..1.15).contains(&(spare / real)),
        "{spare}, but the job gets {real}"
    );
    let busy = per_s(&chat_and_job(24, 1), 2);
    assert!(
        busy < 0.6 * spare,
        "{busy} next to much chat, and {spare} next to little"
    );
    let large = per_s(&chat_and_job(80, 1), 40) / 20.0;
    assert!(
        (0.8..1.3).contains(&(large / spare)),
        "{large} for each two of 40 engines, and {spare} for two"
    );
}
