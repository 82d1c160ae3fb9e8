//! For each reader of a client's request, ten times the input takes about ten times the work.

use bytes::Bytes;
use cairn_router::testing::{form_field, forwarded_headers, read_everything, read_path};
use cairn_testkit::instructions::counting;
use http::{HeaderMap, HeaderName, HeaderValue, header};

const SIZE: usize = 150;

/// Repeats each part between `<` and `>`. In a part, `#` is the number of the repetition, and `~` a sentence.
fn expand(shape: &str, size: usize) -> String {
    let shape = shape.replace('~', &"some words ".repeat(10));
    let mut text = String::new();
    for (at, part) in shape.split(['<', '>']).enumerate() {
        if at % 2 == 0 {
            text.push_str(part);
        } else {
            text.extend((0..size).map(|number| part.replace('#', &format!("{number:05}"))));
        }
    }
    text
}

fn assert_linear_bodies(endpoint: &str, shapes: &[&str]) {
    counting(|counter| {
        for shape in shapes {
            let body = |size| Bytes::from(expand(shape, size));
            counter.assert_tenfold(shape, SIZE, body, |body| read_everything(endpoint, body).unwrap());
        }
    });
}

#[test]
#[ignore = "needs valgrind"]
fn members_are_read_in_linear_time_needs_valgrind() {
    assert_linear_bodies(
        "chat",
        &[
            r##"{"messages":[{"role":"user","content":"a"}]<,"tools":null><,"x":0>}"##,
            r##"{"messages":[]<,"x#":0>}"##,
            r##"{"messages":[]<,"\ud800#":NaN>}"##,
            r##"{"messages":[]<,"messages":[{"role":"user","content":"a"},0]>}"##,
            r##"{"messages":[]<,"response_format":0>,"response_format":{"type":"text"<,"x#":0>}}"##,
            r##"{"messages":[],"stream":true<,"stream_options":{}>,"stream_options":{"x":0<,"x#":0>}}"##,
            r##"{"messages":[],"sampling_params":{"x":0<,"extra_args":{"kv_hints":0}>}}"##,
            r##"{"messages":[],"x":<[[>0<]]>,"y":[<1.5e400,>0],"z":"<\n\ud800>"}"##,
        ],
    );
}

#[test]
#[ignore = "needs valgrind"]
fn chats_are_read_in_linear_time_needs_valgrind() {
    assert_linear_bodies(
        "chat",
        &[
            r##"{"messages":[<{"role":"user","content":"~"},{"role":"assistant","content":"~"},>{"role":"user","content":""}]}"##,
            r##"{"messages":[<{"role":"system","content":"~"},>{"role":"user","content":[<"~",>""]}]}"##,
            r##"{"messages":[{"role":"user","content":[<{"type":"image_url","uuid":"#","image_url":{}},>""]}]}"##,
            r##"{"messages":[{"role":"assistant","tool_calls":[<{"id":"#","function":{"arguments":"{}"}},>{}]}]}"##,
            r##"{"messages":[],"tools":[<{"function":{"name":"#"}},>{}],"chat_template_kwargs":{<"x#":0.5,>"y":0}}"##,
        ],
    );
}

#[test]
#[ignore = "needs valgrind"]
fn prompts_are_read_in_linear_time_needs_valgrind() {
    assert_linear_bodies(
        "completions",
        &[
            r##"{"prompt":[<"~",>""]}"##,
            r##"{"prompt":[<[1,2],>[<1,>1]]}"##,
            r##"{<"prompt":0,>"prompt":[[<1,>1]],"max_tokens":"<0>1"}"##,
        ],
    );
}

#[test]
#[ignore = "needs valgrind"]
fn generations_are_read_in_linear_time_needs_valgrind() {
    assert_linear_bodies(
        "generate",
        &[r##"{"text":[<"~",>""],"sampling_params":[<{"n":1},>{}],"image_data":[<{"hash":1},>{}]}"##],
    );
}

#[test]
#[ignore = "needs valgrind"]
fn responses_are_read_in_linear_time_needs_valgrind() {
    assert_linear_bodies(
        "responses",
        &[
            r##"{"input":[<{"type":"function_call","call_id":"c","name":"f","arguments":"{}"},>{"role":"user","content":""}]}"##,
            r##"{"input":[<{"role":"assistant","content":"~~~~"},>{"role":"user","content":""}]}"##,
            r##"{"input":[<{"role":"assistant","content":[{"type":"output_text","text":"a"}]},>{"role":"user","content":""}]}"##,
            r##"{"input":[<{"type":"reasoning","summary":[{"text":"~~~~"}]},>{"role":"user","content":""}]}"##,
            r##"{"input":[<{"role":"developer","content":"~"},{"role":"user","content":"~"},>{"type":"unknown"}]}"##,
            r##"{"input":[<{"role":"system","content":"~"},>{"type":"function_call_output","output":[<{"type":"text","text":"~"},>{"type":"text","text":""}]}]}"##,
            r##"{"input":"a","tool_choice":{"type":"function","name":{"<~>":0,"b":0}},"tools":[<{"type":"function","name":{"a":0,"b":0}},>{"type":"function"}]}"##,
        ],
    );
}

#[test]
#[ignore = "needs valgrind"]
fn messages_are_read_in_linear_time_needs_valgrind() {
    assert_linear_bodies(
        "messages",
        &[
            r##"{"messages":[{"role":"user","content":"a"}<,{"role":"system","content":"~"}>]}"##,
            r##"{"system":[<{"type":"text","text":"~"},>{"type":"text","text":""}],"messages":[],"tools":[<{"name":"#"},>{}]}"##,
            r##"{"messages":[{"role":"assistant","content":[<{"type":"thinking","thinking":"~"},{"type":"tool_use","id":"#"},>{"type":"text","text":""}]}]}"##,
            r##"{"messages":[{"role":"user","content":[<{"type":"text","text":"~"},{"type":"tool_result","content":"~"},>{"type":"image"}]}]}"##,
            r##"{"messages":[{"role":"user","content":[{"type":"tool_result","tool_use_id":"<~>","content":[<{"type":"text","text":"a"},{"type":"tool_reference","name":"f"},>{"type":"text","text":"a"}]}]}]}"##,
        ],
    );
}

#[test]
#[ignore = "needs valgrind"]
fn forms_are_read_in_linear_time_needs_valgrind() {
    counting(|counter| {
        for (boundary, body) in [
            ("b", "<--b\r\ncontent-disposition: form-data; name=x\r\n\r\n~\r\n>"),
            ("b", "--b\r\ncontent-disposition: form-data<;a#=1>\r\n\r\n"),
            ("b", "--b\r\ncontent-disposition: < =?>\r\n\r\n"),
            ("b", "--b\r\ncontent-disposition: =?<?=a>\r\n\r\n"),
            ("b", "--b<\r\na#:1>\r\n\r\n"),
            ("<->b", "<---------->"),
            ("b<;x#*0=1;y#*=2>", "--b"),
        ] {
            let form = |size| (expand(boundary, size), Bytes::from(expand(body, size)));
            let name = format!("{boundary} {body:?}");
            counter.assert_tenfold(&name, 40, form, |(boundary, body)| form_field(boundary, body, "model"));
        }
    });
}

#[test]
#[ignore = "needs valgrind"]
fn headers_are_read_in_linear_time_needs_valgrind() {
    let headers = |size| {
        let names = expand("<x-sent-#,>", size);
        let names = names
            .split_terminator(',')
            .map(|name| name.parse::<HeaderName>().unwrap());
        let mut headers: HeaderMap = names.map(|name| (name, HeaderValue::from(1))).collect();
        headers.insert(header::CONNECTION, expand("<x-named#,>", size).parse().unwrap());
        headers
    };
    counting(|counter| counter.assert_tenfold("headers", 50, headers, forwarded_headers));
}

#[test]
#[ignore = "needs valgrind"]
fn paths_are_read_in_linear_time_needs_valgrind() {
    counting(|counter| {
        for shape in [
            "/v1/models/<:>",
            "/v1/models/<%3A>",
            "/v1/models/<a:>",
            "/v1</a>",
            "/v1</..>",
            "/x</a>",
        ] {
            counter.assert_tenfold(shape, 1_000, |size| expand(shape, size), |path| read_path(path));
        }
    });
}
