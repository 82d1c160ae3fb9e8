//! Sends chats through `cairn up`, whose router runs under callgrind.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};

/// Writes a file for every few hundred requests.
const CALLGRIND: &str = "--quiet --tool=callgrind --trace-children=yes --trace-children-skip-by-arg=index,agent,engine \
                         --dump-every-bb=15000000 --demangle=no --compress-strings=no --separate-recs=1";
const UP: &str = "up --json --port 0 --index-nodes 1 --routers 1 --sim-speed 0 --data cluster";
/// So many requests fill what a router keeps of earlier ones. As many again are profiled.
const REQUESTS: usize = 2_000;

/// The texts of callgrind's files. `folder` is emptied first.
pub fn of_router(program: &Path, folder: &Path) -> anyhow::Result<Vec<String>> {
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    let profiles = folder.join("profiles");
    fs::create_dir_all(&profiles)?;
    let mut cluster = Command::new("valgrind")
        .current_dir(folder)
        .args(CALLGRIND.split_whitespace())
        .arg(format!("--callgrind-out-file={}/%p", profiles.display()))
        .arg(program)
        .args(UP.split(' '))
        .stdout(Stdio::piped())
        .spawn()
        .context("starting valgrind; is it installed?")?;
    let sent = router_of(&mut cluster).and_then(|router| {
        send_chats(&router, 0..REQUESTS)?;
        fs::read_dir(&profiles)?.try_for_each(|file| fs::remove_file(file?.path()))?;
        send_chats(&router, REQUESTS..2 * REQUESTS)
    });
    // Its roles end with it.
    cluster.kill()?;
    cluster.wait()?;
    sent?;
    let files = fs::read_dir(profiles)?.map(|file| Ok(fs::read_to_string(file?.path())?));
    files.collect()
}

/// The address in the ready message.
fn router_of(cluster: &mut Child) -> anyhow::Result<String> {
    let mut ready = String::new();
    BufReader::new(cluster.stdout.as_mut().context("no output")?).read_line(&mut ready)?;
    let rest = ready.split_once(r#""routers":["http://"#).map(|(_, rest)| rest);
    let address = rest.and_then(|rest| rest.split('"').next());
    address.map(str::to_owned).context("`cairn up` didn't start")
}

/// Chats of 2 KiB share a few system messages, and every second one is streamed.
fn send_chats(router: &str, numbers: Range<usize>) -> anyhow::Result<()> {
    let mut connection = TcpStream::connect(router)?;
    connection.set_read_timeout(Some(Duration::from_secs(60)))?;
    for n in numbers {
        let system = format!("You answer the questions of team {}. ", n % 16).repeat(40);
        let (user, stream) = (format!("What happened to order {n}? ").repeat(18), n % 2 == 0);
        let messages = format!(r#"[{{"role":"system","content":"{system}"}},{{"role":"user","content":"{user}"}}]"#);
        let body = format!(r#"{{"model":"cairn-demo","messages":{messages},"max_tokens":4,"stream":{stream}}}"#);
        let head = "POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json";
        connection.write_all(format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
        let mut response = Vec::new();
        while !response.ends_with(if stream { b"\r\n0\r\n\r\n" } else { b"}" }) {
            let mut buffer = [0; 4_096];
            let length = connection.read(&mut buffer).context("reading a response")?;
            response.extend(&buffer[..length]);
            let is_served = length > 0 && response.starts_with(b"HTTP/1.1 200");
            ensure!(is_served, "a chat failed: {}", String::from_utf8_lossy(&response));
        }
    }
    Ok(())
}
