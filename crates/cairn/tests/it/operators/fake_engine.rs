//! An engine with one fault: it relays requests to a simulated engine and changes the responses.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

/// What is wrong with an engine.
#[derive(Clone, Copy)]
pub enum Fault {
    Version(&'static str),
    /// A part of the metrics page, and what it is replaced with.
    Metrics(&'static str, &'static str),
    NoMetrics,
    ClockAhead(Duration),
    /// The prompts that it tokenizes in another way.
    Tokens(fn(&Value) -> bool),
}

/// Starts the engine in front of the one at `url`. It runs until the tests end.
pub fn start(url: &str, fault: Fault) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let upstream: Arc<str> = url.into();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (stream, upstream) = (stream.unwrap(), Arc::clone(&upstream));
            // Fails if the client closes the connection early.
            std::thread::spawn(move || serve(stream, &upstream, fault).ok());
        }
    });
    format!("http://{address}")
}

fn serve(mut stream: TcpStream, upstream: &str, fault: Fault) -> std::io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut first = String::new();
    reader.read_line(&mut first)?;
    let mut length = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        if line.trim().is_empty() {
            break;
        }
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    let path = first.split(' ').nth(1).unwrap_or_default();
    let (status, text) = if length > 0 {
        let body: Value = serde_json::from_slice(&body).unwrap();
        let (status, mut reply) = crate::support::post(&format!("{upstream}{path}"), &body);
        if let (Fault::Tokens(differs), Some(tokens)) = (fault, reply.get_mut("tokens"))
            && differs(&body)
        {
            tokens.as_array_mut().unwrap().push(json!(7));
        }
        (status, reply.to_string())
    } else {
        let (status, text) = crate::support::get(&format!("{upstream}{path}"));
        match (fault, path) {
            (Fault::Version(version), "/version") => (status, json!({"version": version}).to_string()),
            (Fault::Metrics(from, to), "/metrics") => (status, text.replace(from, to)),
            (Fault::NoMetrics, "/metrics") => (404, String::new()),
            _ => (status, text),
        }
    };
    let ahead = match fault {
        Fault::ClockAhead(ahead) => ahead,
        _ => Duration::ZERO,
    };
    let date = httpdate::fmt_http_date(SystemTime::now() + ahead);
    write!(
        stream,
        "HTTP/1.1 {status} X\r\ndate: {date}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{text}",
        text.len()
    )
}
