//! Envoy's `ext_proc` messages, converted from and to the router's values.

use std::net::SocketAddr;

use bytes::Bytes;
use cairn_proto::message;
use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::extensions::filters::http::ext_proc::v3::processing_mode::BodySendMode;
use envoy_types::pb::envoy::service::ext_proc::v3 as pb;
use envoy_types::pb::envoy::r#type::v3::HttpStatus;
use envoy_types::pb::google::protobuf::{Struct, Value, value::Kind};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use pb::body_mutation::Mutation;
use pb::processing_request::Request;
use pb::processing_response::Response;
use tonic::Status;

use crate::error::ApiError;
use crate::pipeline::prepare::gateway::Subset;

/// The header, and the key in the metadata, that name the chosen engine.
pub(super) const DESTINATION: &str = "x-gateway-destination-endpoint";
const BALANCER: &str = "envoy.lb";
const SERVED: &str = "x-gateway-destination-endpoint-served";
const SUBSET_HINT: &str = "envoy.lb.subset_hint";
const SUBSET: &str = "x-gateway-destination-endpoint-subset";

/// Which message of HTTP a part belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Side {
    Request,
    Response,
}

/// A part of a request or response, as sent by a gateway.
pub(super) enum Part {
    Head(Box<Head>),
    Body { data: Bytes, is_last: bool },
    Trailers,
}

/// The head of a request or a response.
pub(super) struct Head {
    fields: Vec<core::HeaderValue>,
    metadata: core::Metadata,
    protocol: Option<pb::ProtocolConfiguration>,
    /// Whether no body follows.
    pub is_last: bool,
}

/// How a gateway sends a body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    /// In chunks. The gateway forwards only the returned bytes, in any number of chunks.
    Duplex,
    /// In chunks, each of which gets one reply.
    Streamed,
    /// In one message.
    Buffered,
}

/// Changes of headers, and the engine for a request.
#[derive(Default)]
pub(super) struct Edits {
    pub remove: Vec<HeaderName>,
    pub set: HeaderMap,
    pub path: Option<Uri>,
    pub destination: Option<SocketAddr>,
}

/// The picker's reply to the gateway.
pub(super) enum Reply {
    Head(Edits),
    /// Replaces the body of the last message.
    Body(Bytes, Edits),
    /// The next chunk in [`Mode::Duplex`].
    Chunk {
        data: Bytes,
        is_last: bool,
    },
    Trailers,
    /// The client gets this instead of an engine's response.
    Own(http::Response<Bytes>),
}

/// Converts a message of the gateway. `None` for a flow control message.
pub(super) fn read(message: pb::ProcessingRequest) -> Result<Option<(Side, Part)>, Status> {
    if message.observability_mode {
        return Err(Status::failed_precondition(
            "the gateway would ignore the picker; turn observability_mode off",
        ));
    }
    let head = |head: pb::HttpHeaders| {
        Part::Head(Box::new(Head {
            fields: head.headers.unwrap_or_default().headers,
            metadata: message.metadata_context.unwrap_or_default(),
            protocol: message.protocol_config,
            is_last: head.end_of_stream,
        }))
    };
    let body = |body: pb::HttpBody| Part::Body {
        data: body.body.into(),
        is_last: body.end_of_stream,
    };
    Ok(message.request.and_then(|request| {
        Some(match request {
            Request::RequestHeaders(sent) => (Side::Request, head(sent)),
            Request::RequestBody(sent) => (Side::Request, body(sent)),
            Request::RequestTrailers(_) => (Side::Request, Part::Trailers),
            Request::ResponseHeaders(sent) => (Side::Response, head(sent)),
            Request::ResponseBody(sent) => (Side::Response, body(sent)),
            Request::ResponseTrailers(_) => (Side::Response, Part::Trailers),
            _ => return None,
        })
    }))
}

impl Head {
    /// The modes of the request's and the response's body. Gateways that name no modes use the defaults of the picker
    /// protocol.
    pub(super) fn modes(&self) -> Result<(Mode, Mode), ApiError> {
        let Some(protocol) = &self.protocol else {
            return Ok((Mode::Duplex, Mode::Duplex));
        };
        let mode = |number| match BodySendMode::try_from(number) {
            Ok(BodySendMode::FullDuplexStreamed) => Some(Mode::Duplex),
            Ok(BodySendMode::Streamed) => Some(Mode::Streamed),
            Ok(BodySendMode::Buffered) => Some(Mode::Buffered),
            Ok(_) | Err(_) => None,
        };
        let request = mode(protocol.request_body_mode).filter(|mode| *mode != Mode::Streamed);
        request.zip(mode(protocol.response_body_mode)).ok_or_else(|| {
            let message = "the picker can't work with the gateway's processing_mode; set request_body_mode and \
                           response_body_mode to FULL_DUPLEX_STREAMED or BUFFERED";
            ApiError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "server_error",
                "gateway_mode",
                message,
            )
        })
    }

    /// Method, path and headers of a request.
    pub(super) fn request(&self) -> Result<(Method, Uri, HeaderMap), ApiError> {
        let invalid = |what| ApiError::invalid("invalid_head", format!("the request has no valid {what}"));
        let method = self.field(":method").and_then(|text| Method::from_bytes(text).ok());
        let uri = self.field(":path").and_then(|text| Uri::try_from(text).ok());
        let mut headers = self.headers().ok_or_else(|| invalid("headers"))?;
        if let Some(host) = self.field(":authority").and_then(|text| text.try_into().ok()) {
            headers.try_insert(header::HOST, host).map_err(|_| invalid("headers"))?;
        }
        let uri = uri
            .filter(|uri| uri.authority().is_none())
            .ok_or_else(|| invalid("path"))?;
        Ok((method.ok_or_else(|| invalid("method"))?, uri, headers))
    }

    /// Status and headers of a response.
    pub(super) fn response(&self) -> Result<(StatusCode, HeaderMap), Status> {
        let status = self.field(":status").and_then(|text| StatusCode::from_bytes(text).ok());
        let head = status.zip(self.headers());
        head.ok_or_else(|| Status::invalid_argument("the response has no valid status and headers"))
    }

    /// The endpoints that the gateway allows; `None` for all.
    pub(super) fn subset(&self) -> Option<Subset> {
        Some(match self.metadata(SUBSET_HINT, SUBSET)? {
            Kind::ListValue(list) => {
                let entries = list.values.iter().filter_map(|value| text(value.kind.as_ref()?));
                Subset::parse(&entries.collect::<Vec<_>>().join(","))
            }
            other => Subset::parse(text(other).unwrap_or_default()),
        })
    }

    /// The endpoint that sent a response, if the gateway says.
    pub(super) fn served(&self) -> Option<SocketAddr> {
        text(self.metadata(BALANCER, SERVED)?)?.parse().ok()
    }

    fn metadata(&self, namespace: &str, key: &str) -> Option<&Kind> {
        let fields = &self.metadata.filter_metadata.get(namespace)?.fields;
        fields.get(key)?.kind.as_ref()
    }

    fn field(&self, name: &str) -> Option<&[u8]> {
        self.fields.iter().find(|field| field.key == name).map(value)
    }

    fn headers(&self) -> Option<HeaderMap> {
        /// More than any gateway passes on, and few enough that a [`HeaderMap`] has room for the router's own.
        const FIELDS_MAX: usize = 4_096;
        let fields = self.fields.iter().filter(|field| !field.key.starts_with(':'));
        let mut headers = (self.fields.len() <= FIELDS_MAX).then(HeaderMap::new)?;
        for field in fields {
            let name = HeaderName::try_from(&field.key).ok()?;
            headers
                .try_append(name, HeaderValue::from_bytes(value(field)).ok()?)
                .ok()?;
        }
        Some(headers)
    }
}

fn text(kind: &Kind) -> Option<&str> {
    match kind {
        Kind::StringValue(text) => Some(text),
        _ => None,
    }
}

/// Older gateways send text instead of bytes.
fn value(field: &core::HeaderValue) -> &[u8] {
    match field.raw_value.is_empty() {
        true => field.value.as_bytes(),
        false => &field.raw_value,
    }
}

/// Converts a message for the gateway.
pub(super) fn write(side: Side, reply: Reply) -> pb::ProcessingResponse {
    let common = |edits: &Edits, body: Option<Mutation>| {
        Some(message!(pb::CommonResponse {
            header_mutation: mutation(edits),
            body_mutation: body.map(|body| message!(pb::BodyMutation { mutation: Some(body) })),
        }))
    };
    let body = |response| match side {
        Side::Request => Response::RequestBody(message!(pb::BodyResponse { response })),
        Side::Response => Response::ResponseBody(message!(pb::BodyResponse { response })),
    };
    let dynamic_metadata = match &reply {
        Reply::Head(edits) | Reply::Body(_, edits) => edits.destination.map(destination),
        Reply::Chunk { .. } | Reply::Trailers | Reply::Own(_) => None,
    };
    let response = match (reply, side) {
        (Reply::Head(edits), Side::Request) => Response::RequestHeaders(message!(pb::HeadersResponse {
            response: common(&edits, None),
        })),
        (Reply::Head(edits), Side::Response) => Response::ResponseHeaders(message!(pb::HeadersResponse {
            response: common(&edits, None),
        })),
        (Reply::Body(data, edits), _) => body(common(&edits, Some(Mutation::Body(data.into())))),
        (Reply::Chunk { data, is_last }, _) => {
            let chunk = Mutation::StreamedResponse(message!(pb::StreamedBodyResponse {
                body: data.into(),
                end_of_stream: is_last,
            }));
            body(common(&Edits::default(), Some(chunk)))
        }
        (Reply::Trailers, Side::Request) => Response::RequestTrailers(Default::default()),
        (Reply::Trailers, Side::Response) => Response::ResponseTrailers(Default::default()),
        (Reply::Own(response), _) => {
            let (head, data) = response.into_parts();
            let code = head.status.as_u16().into();
            Response::ImmediateResponse(message!(pb::ImmediateResponse {
                status: Some(message!(HttpStatus { code })),
                headers: mutation(&Edits {
                    set: head.headers,
                    ..Edits::default()
                }),
                body: data.into(),
            }))
        }
    };
    message!(pb::ProcessingResponse {
        response: Some(response),
        dynamic_metadata,
    })
}

fn mutation(edits: &Edits) -> Option<pb::HeaderMutation> {
    let field = |name: &str, value: &[u8]| {
        message!(core::HeaderValueOption {
            header: Some(message!(core::HeaderValue {
                key: name.to_owned(),
                raw_value: value.to_vec(),
            })),
            append_action: core::header_value_option::HeaderAppendAction::OverwriteIfExistsOrAdd.into(),
        })
    };
    let set = edits
        .set
        .iter()
        .map(|(name, value)| field(name.as_str(), value.as_bytes()));
    let path = edits
        .path
        .iter()
        .map(|path| field(":path", path.to_string().as_bytes()));
    let address = edits
        .destination
        .map(|to| field(DESTINATION, to.to_string().as_bytes()));
    let set_headers: Vec<_> = set.chain(path).chain(address).collect();
    // Gateways differ in whether headers are removed or set first.
    let removed = edits.remove.iter().filter(|name| !edits.set.contains_key(*name));
    let remove_headers: Vec<_> = removed.map(ToString::to_string).collect();
    (!set_headers.is_empty() || !remove_headers.is_empty()).then_some(message!(pb::HeaderMutation {
        set_headers,
        remove_headers,
    }))
}

/// One address, because some gateways fail on a list with fallbacks.
fn destination(address: SocketAddr) -> Struct {
    let one = |key: &str, kind| {
        message!(Struct {
            fields: [(key.to_owned(), message!(Value { kind: Some(kind) }))].into(),
        })
    };
    let balancer = one(DESTINATION, Kind::StringValue(address.to_string()));
    one(BALANCER, Kind::StructValue(balancer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs valgrind"]
    fn heads_are_read_in_linear_time_needs_valgrind() {
        let head = |size: usize| {
            let field = |key: String, value: &str| {
                message!(core::HeaderValue {
                    key,
                    value: value.to_owned(),
                })
            };
            let mut fields = Vec::from_iter((0..size).map(|at| field(format!("x-cairn-{at}"), "1")));
            fields.extend((0..size).map(|_| field("x-repeated".into(), "1")));
            fields.push(field(":method".into(), "POST"));
            fields.push(field(":path".into(), &"/a".repeat(size)));

            let addresses = (0..size).map(|port| format!("127.0.0.1:{port},")).collect();
            let kind = Some(Kind::StringValue(addresses));
            let hint = message!(Struct {
                fields: [(SUBSET.to_owned(), message!(Value { kind }))].into(),
            });
            let mut metadata = core::Metadata::default();
            metadata.filter_metadata.insert(SUBSET_HINT.to_owned(), hint);
            Head {
                fields,
                metadata,
                protocol: None,
                is_last: true,
            }
        };
        let read = |head: &Head| {
            let (_, _, headers) = head.request().unwrap();
            let edits = Edits {
                remove: crate::headers::withheld(&headers).cloned().collect(),
                set: headers,
                ..Edits::default()
            };
            (mutation(&edits), head.subset().unwrap())
        };
        cairn_testkit::instructions::counting(|counter| counter.assert_tenfold("a head", 100, head, read));
    }
}
