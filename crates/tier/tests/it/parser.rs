//! The parser of commands: valid input in parts of any size gives the commands that were written, and damaged input gives an
//! error or other commands in limited memory.

use cairn_testkit::damage;
use cairn_testkit::heap;

use bytes::{Buf, Bytes, BytesMut};
use cairn_tier::resp::{ARGUMENT_BYTES_MAX, Parsed, Parser, ProtocolError, Reply, line_end};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// A command as intended by a client.
#[derive(Clone, Debug, PartialEq)]
enum Sent {
    Command(Vec<Vec<u8>>),
    /// A command with an argument that is too long.
    TooLong,
    Set(Vec<u8>, Vec<u8>),
}

fn bytes(random: &mut SmallRng, most: usize) -> Vec<u8> {
    let len = random.random_range(0..=most);
    (0..len)
        .map(|_| b"\r\n$*:+-ab\0\xff"[random.random_range(0..11)])
        .collect()
}

fn command(random: &mut SmallRng) -> (Sent, BytesMut) {
    let mut wire = BytesMut::new();
    let sent = match random.random_range(0..10) {
        0 => {
            let (name, value) = (bytes(random, 40), bytes(random, 3_000));
            wire.array(3);
            for argument in [&b"sEt"[..], &name, &value] {
                wire.bulk(argument);
            }
            Sent::Set(name, value)
        }
        1 => {
            wire.extend_from_slice(b"\r\n*0\r\nPING  hello\r\n");
            Sent::Command(vec![b"PING".to_vec(), b"hello".to_vec()])
        }
        2 => {
            let len = ARGUMENT_BYTES_MAX + random.random_range(1..9);
            wire.array(2);
            wire.bulk(b"GET");
            wire.bulk(&vec![b'x'; len]);
            Sent::TooLong
        }
        _ => {
            let mut arguments = vec![[&b"GET"[..], b"EXISTS", b"SETS", b""][random.random_range(0..4)].to_vec()];
            arguments.extend((0..random.random_range(0..5)).map(|_| bytes(random, 100)));
            wire.array(arguments.len());
            arguments.iter().for_each(|argument| wire.bulk(argument));
            Sent::Command(arguments)
        }
    };
    (sent, wire)
}

/// Parses input that arrives in parts. Ends at the first error.
fn parse(parts: &[&[u8]]) -> (Vec<Sent>, Option<ProtocolError>) {
    let (mut parser, mut input, mut found) = (Parser::default(), BytesMut::new(), Vec::new());
    parser.set_authenticated(true);
    let mut value: Option<(Bytes, usize)> = None;
    for part in parts {
        input.extend_from_slice(part);
        loop {
            if let Some((name, len)) = value.take() {
                if input.len() < len + 2 {
                    value = Some((name, len));
                    break;
                }
                found.push(Sent::Set(name.to_vec(), input.split_to(len).to_vec()));
                if let Err(error) = line_end(&mut input) {
                    return (found, Some(error));
                }
            }
            match parser.next(&mut input) {
                Ok(Parsed::Incomplete) => break,
                Ok(Parsed::Command(arguments)) => {
                    found.push(Sent::Command(arguments.iter().map(|a| a.to_vec()).collect()));
                }
                Ok(Parsed::TooLong(_)) => found.push(Sent::TooLong),
                Ok(Parsed::Set { name, len }) => value = Some((name, len)),
                Err(error) => return (found, Some(error)),
            }
        }
    }
    (found, None)
}

#[test]
fn commands_are_read_as_they_were_written() {
    for seed in 0..2_000 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (mut sent, mut wire) = (Vec::new(), BytesMut::new());
        for _ in 0..random.random_range(1..8) {
            let (command, bytes) = command(&mut random);
            sent.push(command);
            wire.extend_from_slice(&bytes);
        }
        let parts = damage::parts(&wire, &mut random);
        assert_eq!(parse(&parts), (sent, None), "seed {seed}");
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn damaged_input_needs_little_memory() {
    let samples: Vec<BytesMut> = (0..40)
        .map(|seed| command(&mut SmallRng::seed_from_u64(seed)).1)
        .collect();
    let samples: Vec<&[u8]> = samples.iter().map(|sample| &sample[..]).collect();
    damage::each_damaged(&samples, 300, |bytes| {
        let found = heap::within(2 << 20, || parse(&[bytes]));
        let parts: Vec<&[u8]> = bytes.chunks(7).collect();
        assert_eq!(parse(&parts), found);
    });
}

#[test]
fn limits_are_smaller_before_authentication() {
    let mut wire = BytesMut::new();
    wire.array(400);
    for _ in 0..400 {
        wire.bulk(&[b'x'; 50]);
    }
    let read = |authenticated| {
        let mut parser = Parser::default();
        parser.set_authenticated(authenticated);
        parser.next(&mut wire.clone())
    };
    assert!(matches!(read(true), Ok(Parsed::Command(arguments)) if arguments.len() == 400));
    assert!(matches!(read(false), Err(ProtocolError::TooLarge { .. })));
}

#[test]
fn other_protocols_are_rejected() {
    for text in [
        "GET / HTTP/1.1\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "SET a b\r\n",
        "*1\r\nPING\r\n",
        "*-1\r\n",
        "*1\r\n$-1\r\n",
        "*1\r\n$4\r\nPINGxx",
        "*1\r\n$99999999999\r\n",
        "*99999999999999999999999999999999\r\n",
        "\x16\x03\x01\x02\x00\x01\n",
    ] {
        let mut input = BytesMut::from(text);
        let error = Parser::default().next(&mut input).unwrap_err().to_string();
        assert!(error.contains("RESP2"), "{text:?}: {error}");
    }
    let mut long = BytesMut::from(&[b'a'; 300][..]);
    assert!(Parser::default().next(&mut long).is_err());
    long.advance(300);
}
