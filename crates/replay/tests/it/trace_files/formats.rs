//! One small file of each format, as published or written by the source.

use crate::trace_files::{open, rows};

pub const MOONCAKE: &str = r#"{"timestamp": 0, "input_length": 700, "output_length": 5, "hash_ids": [0, 1]}
{"timestamp": 0, "input_length": 600, "output_length": 6, "hash_ids": [0, 2]}
{"timestamp": 3000, "input_length": 1030, "output_length": 7, "hash_ids": [0, 1, 3]}
{"timestamp": 6000, "input_length": 512, "output_length": 8, "hash_ids": [4]}
"#;

pub const AZURE_2023: &str = "TIMESTAMP,ContextTokens,GeneratedTokens\r\n2023-11-16 18:15:46.6805900,374,44\r\n\
                              2023-11-16 18:15:50.9951690,396,109\r\n2023-11-16 18:15:51.2222670,879,55";

pub const AZURE_2024: &str = "TIMESTAMP,ContextTokens,GeneratedTokens\n2024-05-10 00:00:00.009930+00:00,2162,5\n\
                              2024-05-10 00:00:00.017335+00:00,2399,6\n2024-05-10 00:00:01.009930+00:00,76,15\n";

pub const BURST_GPT: &str = "Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type\n\
                             5,ChatGPT,472,18,490,Conversation log\n45,ChatGPT,1087,230,1317,Conversation log\n\
                             118,GPT-4,417,0,417,API log\n118,GPT-4,417,276,693,Conversation log\n";

pub const BURST_GPT_SESSIONS: &str = "Timestamp,Session ID,Elapsed time,Model,Request tokens,Response tokens,Total tokens,Log Type\n\
     19440110.0,a-1,43,GPT-4,906,446,1352,Conversation log\n19440115.5,,2,ChatGPT,100,10,110,API log\n\
     19440120.0,a-1,9,GPT-4,1400,50,1450,Conversation log\n";

pub const SHARE_GPT: &str = r#"[
  {"id": "QWJhYvA_0", "conversations": [
    {"from": "human", "value": "Summarize the main ideas of this long text in fifteen words or fewer than that please"},
    {"from": "gpt", "value": "Here are some key ideas"},
    {"from": "human", "value": "Shorter"},
    {"from": "gpt", "value": "Ideas"}]},
  {"id": "QWJhYvA_1", "conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Hello there"}]}
]"#;

pub const VLLM_PROMPTS: &str = r#"{"prompt": "What is the capital of India?", "output_tokens": 10}
{"prompt": "What is the capital of Iran?", "output_tokens": 1520}
{"prompt": "What is the capital of China?"}
"#;

pub const OPENAI_LOG: &str = r#"{"time": "2024-05-10T10:00:00.250Z", "request": {"model": "m", "messages": [{"role": "system", "content": "a b c d e f g h i j k l m n o p q r s t"}, {"role": "user", "content": "one"}]}, "response": {"created": 1715335200, "usage": {"prompt_tokens": 24, "completion_tokens": 3, "total_tokens": 27}}}
{"time": "2024-05-10T12:00:01.250+02:00", "request": {"model": "m", "messages": [{"role": "system", "content": "a b c d e f g h i j k l m n o p q r s t"}, {"role": "user", "content": "two"}]}, "response": {"created": 1715335201, "usage": {"prompt_tokens": 24, "completion_tokens": 4, "total_tokens": 28}}}
"#;

pub const LITELLM_LOG: &str = r#"{"id": "a", "call_type": "acompletion", "status": "success", "prompt_tokens": 120, "completion_tokens": 9, "total_tokens": 129, "startTime": 1715335200.25, "endTime": 1715335201.0, "cache_hit": null, "messages": null}
{"id": "b", "call_type": "acompletion", "status": "failure", "prompt_tokens": 0, "completion_tokens": 0, "total_tokens": 0, "startTime": 1715335200.5, "endTime": 1715335200.6, "error_str": "overloaded"}
{"id": "c", "call_type": "acompletion", "status": "success", "prompt_tokens": 120, "completion_tokens": 9, "total_tokens": 129, "startTime": 1715335201.25, "endTime": 1715335201.3, "cache_hit": true}
{"id": "d", "call_type": "acompletion", "status": "success", "prompt_tokens": 80, "completion_tokens": 7, "total_tokens": 87, "startTime": 1715335202.25, "endTime": 1715335203.0, "cache_hit": "False"}
"#;

pub const VLLM_LOG: &str = r#"INFO:     Started server process [396]
INFO 09-03 21:26:50 [api_server.py:1880] vLLM API server version 0.10.0
INFO 09-03 21:26:51 [logger.py:43] Received request chatcmpl-05b8: prompt: '<|im_start|>user\nIt\'s a, b, prompt_token_ids: [9]<|im_end|>\n', params: SamplingParams(n=1, stop=[], max_tokens=163), prompt_token_ids: None, prompt_embeds shape: None, lora_request: None.
INFO 09-03 21:26:51 [engine.py:317] Added request chatcmpl-05b8.
INFO:     172.17.0.1:60938 - "POST /v1/chat/completions HTTP/1.1" 200 OK
INFO 09-03 21:26:53 [logger.py:43] Received request cmpl-77-0: prompt: 'x', params: SamplingParams(n=1, max_tokens=16), prompt_token_ids: [1, 2, 3, 4, 5], prompt_embeds shape: None, lora_request: None.
INFO 09-03 21:26:54 [logger.py:70] Generated response cmpl-77: output: 'a b', output_token_ids: [7, 8], finish_reason: stop
(APIServer pid=1) DEBUG 09-03 21:26:55 [logger.py:50] Request cmpl-78-0 details: prompt: 'x', prompt_token_ids: [1, 2, 3], prompt_embeds shape: None.
(APIServer pid=1) INFO 09-03 21:26:55 [logger.py:60] Received request cmpl-78-0: params: SamplingParams(n=1), lora_request: None.
"#;

pub const DECISIONS: &str = r#"{"decisions":[
{"request_id":"b","at_ms":1715335202000,"candidates":[],"record":{"version":4,"at_us":9,"prompt_tokens":70,"candidates":[{"worker":0,"inputs":{"expected_output":12}}]}},
{"request_id":"a","at_ms":1715335200000,"candidates":[],"record":{"version":4,"at_us":5,"prompt_tokens":50,"candidates":[]}}]}"#;

pub const CAIRN_LOG: &str = r#"2024-05-10T10:00:00.000000Z  INFO cairn_router: ready listen=127.0.0.1:8080
2024-05-10T10:00:00.500000Z  INFO cairn_router::access: request path="/v1/chat/completions" status=200 prompt_tokens=42 output_tokens=7
2024-05-10T10:00:01.750000Z  INFO cairn_router::access: request path="/v1/chat/completions" status=200 prompt_tokens=50 output_tokens=8
"#;

#[test]
fn mooncake_requests_share_blocks() {
    let trace = open(MOONCAKE.as_bytes()).unwrap();
    assert_eq!(
        rows(&trace),
        [(0, 700, 5), (0, 600, 6), (3_000, 1_030, 7), (6_000, 512, 8)]
    );
    assert_eq!(trace.oracle_tokens(), [0, 512, 1_024, 0]);
    assert_eq!((trace.block, trace.origin.format.as_str()), (512, "Mooncake trace"));
}

#[test]
fn azure_traces_have_dates_with_and_without_time_zone() {
    let trace = open(AZURE_2023.as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 374, 44), (4_314, 396, 109), (4_541, 879, 55)]);
    let trace = open(AZURE_2024.as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 2_162, 5), (7, 2_399, 6), (1_000, 76, 15)]);
    assert_eq!(trace.summary().repeated, None);
}

#[test]
fn burst_gpt_has_seconds_and_optional_sessions() {
    let trace = open(BURST_GPT.as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 472, 18), (40_000, 1_087, 230), (113_000, 417, 276)]);
    assert!(
        trace.origin.notes[0].starts_with("1 requests that failed"),
        "{:?}",
        trace.origin
    );
    let trace = open(BURST_GPT_SESSIONS.as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 906, 446), (5_500, 100, 10), (10_000, 1_400, 50)]);
    let sessions: Vec<&str> = trace.rows.iter().map(|row| trace.session(row)).collect();
    assert_eq!(sessions, ["a-1", "", "a-1"]);
}

#[test]
fn share_gpt_turns_repeat_the_conversation() {
    let trace = open(SHARE_GPT.as_bytes()).unwrap();
    let mut lengths: Vec<(u32, u32)> = trace.rows.iter().map(|row| (row.input, row.output)).collect();
    lengths.sort_unstable();
    assert_eq!(lengths, [(2, 2), (17, 5), (25, 1)]);
    assert_eq!(trace.oracle_tokens().iter().sum::<u32>(), 16);
    assert!(trace.origin.notes[0].contains("no times"), "{:?}", trace.origin);
}

#[test]
fn prompts_for_vllm_bench_are_tokenized() {
    let trace = open(VLLM_PROMPTS.as_bytes()).unwrap();
    let lengths: Vec<(u32, u32)> = trace.rows.iter().map(|row| (row.input, row.output)).collect();
    assert_eq!(lengths, [(6, 10), (6, 1_520), (6, 256)]);
}

#[test]
fn openai_style_log_shares_its_system_prompt() {
    let trace = open(OPENAI_LOG.as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 24, 3), (1_000, 24, 4)]);
    assert_eq!(trace.oracle_tokens(), [0, 16]);
}

#[test]
fn litellm_log_leaves_out_requests_that_no_engine_served() {
    let trace = open(LITELLM_LOG.as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 120, 9), (2_000, 80, 7)]);
    assert_eq!(trace.origin.notes.len(), 2, "{:?}", trace.origin);
    let table = "request_id,call_type,startTime,endTime,status,prompt_tokens,completion_tokens,cache_hit,messages\n\
                 a,acompletion,2024-05-10 10:00:00.25,2024-05-10 10:00:01,success,120,9,None,{}\n\
                 b,acompletion,2024-05-10 10:00:02.25,2024-05-10 10:00:03,success,80,7,True,{}\n\
                 c,acompletion,2024-05-10 10:00:03.25,2024-05-10 10:00:04,failure,80,0,None,{}\n\
                 d,acompletion,2024-05-10 10:00:04.25,2024-05-10 10:00:05,failure,,,None,{}\n";
    let trace = open(table.as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 120, 9)]);
    assert!(
        trace
            .origin
            .notes
            .iter()
            .any(|note| note.starts_with("2 requests that failed")),
        "{:?}",
        trace.origin
    );
}

#[test]
fn vllm_log_gives_prompts_and_output_lengths() {
    let trace = open(VLLM_LOG.as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 6, 256), (2_000, 5, 2), (4_000, 3, 256)]);
    let access = "INFO:     127.0.0.1:6 - \"POST /v1/completions HTTP/1.1\" 200 OK\n";
    let error = open(access.as_bytes()).unwrap_err().to_string();
    assert!(error.contains("--enable-log-requests"), "{error}");
}

#[test]
fn decisions_page_is_read_in_order_of_arrival() {
    let trace = open(DECISIONS.as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 50, 256), (2_000, 70, 12)]);
    assert_eq!(trace.summary().repeated, None);
}

/// The file has one record of version 4 and one of version 17, as routers wrote them.
#[test]
fn saved_decisions_of_earlier_releases_are_read() {
    let trace = open(include_bytes!("../../golden/saved_decisions.jsonl")).unwrap();
    assert_eq!(rows(&trace), [(0, 2_000, 100), (0, 2_000, 100)]);
}

#[test]
fn log_of_a_cairn_router_is_read_in_both_forms() {
    let trace = open(CAIRN_LOG.as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 42, 7), (1_250, 50, 8)]);
    let json = r#"{"timestamp":"2024-05-10T10:00:00.000000Z","level":"INFO","fields":{"message":"ready"},"target":"cairn"}
{"timestamp":"2024-05-10T10:00:00.500000Z","level":"INFO","fields":{"message":"request","prompt_tokens":42,"output_tokens":7}}
{"timestamp":"2024-05-10T10:00:01.750000Z","level":"INFO","fields":{"message":"request","prompt_tokens":50,"output_tokens":8}}
"#;
    assert_eq!(rows(&open(json.as_bytes()).unwrap()), rows(&trace));
    assert_eq!(
        rows(&open(CAIRN_LOG.replace('\n', "\r").as_bytes()).unwrap()),
        rows(&trace)
    );
    // Requests that failed are left out of both.
    let failed = CAIRN_LOG.replacen(
        "status=200 prompt_tokens=42 output_tokens=7",
        "status=503 prompt_tokens=42",
        1,
    );
    assert_eq!(rows(&open(failed.as_bytes()).unwrap()), [(0, 50, 8)]);
    let failed = json.replacen(
        "\"prompt_tokens\":42,\"output_tokens\":7",
        "\"status\":503,\"prompt_tokens\":42",
        1,
    );
    assert_eq!(rows(&open(failed.as_bytes()).unwrap()), [(0, 50, 8)]);
    // A log without the lines that `access_log` adds.
    let others = "2024-05-10T10:00:00.000000Z  INFO cairn_router::start: ready listen=127.0.0.1:8080\n";
    for log in [others, json.lines().next().unwrap()] {
        let error = open(log.as_bytes()).unwrap_err().to_string();
        assert!(error.contains("access_log"), "{error}");
    }
}
