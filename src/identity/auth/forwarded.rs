//! SwarmKit's metadata for requests that a manager forwards to the leader.
//!
//! The receiver parses it with [`read`] and must check that the direct caller is a manager. The
//! sender calls [`set_origin`], which overwrites client-supplied values with the verified identity.
//! For an anonymous caller it sets blank values. It must not omit the metadata, because the call
//! would then appear to come from the forwarding manager itself.

use std::net::SocketAddr;

use http::{HeaderMap, HeaderName, HeaderValue};
use tonic::{Code, Status};

use crate::api::roles::Role;
use crate::identity::tls::connect::Connection;

const IS_FORWARDED: HeaderName = HeaderName::from_static("forwarded_cert");
const CERT_CN: HeaderName = HeaderName::from_static("forwarded_cert_cn");
const CERT_ORG: HeaderName = HeaderName::from_static("forwarded_cert_org");
const CERT_OU: HeaderName = HeaderName::from_static("forwarded_cert_ou");
const REMOTE_ADDR: HeaderName = HeaderName::from_static("remote_addr");
/// SwarmKit's marker against forwarding twice. Its value is the original caller's address.
const REDIRECT: HeaderName = HeaderName::from_static("redirect");

const HEADERS: [HeaderName; 6] = [
    IS_FORWARDED,
    CERT_CN,
    CERT_ORG,
    CERT_OU,
    REMOTE_ADDR,
    REDIRECT,
];

/// Prefix of the error for a request that would be forwarded twice.
const REDIRECT_ERROR_PREFIX: &str = "more than one redirect to leader from:";

/// The original caller, as a forwarding manager describes it. Blank for an anonymous caller.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Forwarded {
    pub node_id: String,
    pub organization: String,
    /// The certificate's organizational units (OUs), which name the caller's role.
    pub units: Vec<String>,
    pub remote_addr: Option<SocketAddr>,
}

/// Parses the forwarding metadata. Returns `None` if the request is not marked as forwarded. A
/// malformed mark gives an anonymous caller, so that the call never gets the forwarder's rights.
pub(crate) fn read(headers: &HeaderMap) -> Option<Forwarded> {
    let mut markers = headers.get_all(IS_FORWARDED).iter();
    if markers.next()?.as_bytes() != b"true" || markers.next().is_some() {
        return Some(Forwarded::default());
    }

    let text = |name| headers.get(name)?.to_str().ok().map(str::to_owned);
    Some(Forwarded {
        node_id: text(CERT_CN).unwrap_or_default(),
        organization: text(CERT_ORG).unwrap_or_default(),
        units: values(headers, CERT_OU),
        remote_addr: text(REMOTE_ADDR).and_then(|address| address.parse().ok()),
    })
}

/// Returns the values of a repeated header, skipping any that are not ASCII text.
fn values(headers: &HeaderMap, name: HeaderName) -> Vec<String> {
    let text = |value: &HeaderValue| value.to_str().ok().map(str::to_owned);
    headers.get_all(name).iter().filter_map(text).collect()
}

/// Removes all forwarding metadata, so that the request runs under this manager's identity.
pub(crate) fn strip_metadata(headers: &mut HeaderMap) {
    for key in HEADERS {
        headers.remove(key);
    }
}

/// Returns whether `status` is a manager's refusal to forward a call again. It means that the leader
/// has just changed, and says nothing about the request.
pub(crate) fn is_second_redirect(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.message().starts_with(REDIRECT_ERROR_PREFIX)
}

/// Sets the forwarding metadata from `connection`.
///
/// Fails if another manager has already forwarded the request, since overwriting its metadata would
/// turn a worker's call into that manager's own. Any one key shows that, because some Docker Engines
/// send no `redirect`. Forwarding metadata from any other client is forged and is overwritten.
pub(crate) fn set_origin(headers: &mut HeaderMap, connection: &Connection) -> Result<(), Status> {
    let Some(address) = connection.remote_addr else {
        return Err(Status::invalid_argument(
            "remote addr is not found in context",
        ));
    };

    let subject = connection.subject.as_deref();
    let is_manager = |unit: &String| unit == Role::Manager.organizational_unit();
    let from_manager = subject.is_some_and(|subject| subject.units.iter().any(is_manager));
    if from_manager && HEADERS.iter().any(|key| headers.contains_key(key)) {
        let mut hops = values(headers, REDIRECT);
        if hops.is_empty() {
            hops.push(address.to_string());
        }
        let message = format!("{REDIRECT_ERROR_PREFIX} {}", hops.join(" "));
        return Err(Status::resource_exhausted(message));
    }

    strip_metadata(headers);
    let value = |text: &str| {
        HeaderValue::from_str(text).map_err(|_| {
            Status::invalid_argument("client certificate subject contains invalid characters")
        })
    };
    headers.insert(IS_FORWARDED, HeaderValue::from_static("true"));
    headers.insert(CERT_CN, value(subject.map_or("", |s| &s.node_id))?);
    headers.insert(CERT_ORG, value(subject.map_or("", |s| &s.organization))?);
    for unit in subject.map_or(&[][..], |subject| &subject.units) {
        headers.append(CERT_OU, value(unit)?);
    }

    let address = value(&address.to_string())?;
    headers.insert(REMOTE_ADDR, address.clone());
    headers.insert(REDIRECT, address);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::identity::pki::cert::Subject;

    fn connection(role: Option<Role>) -> Connection {
        let subject = role.map(|role| {
            Arc::new(Subject {
                node_id: "node".into(),
                organization: "cluster".into(),
                role: Some(role),
                units: vec![role.organizational_unit().into()],
            })
        });
        Connection {
            remote_addr: Some("192.0.2.7:1234".parse().unwrap()),
            subject,
            ..Connection::local(CancellationToken::new())
        }
    }

    fn forged_headers() -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(IS_FORWARDED, HeaderValue::from_static("true"));
        headers.insert(CERT_CN, HeaderValue::from_static("victim"));
        headers.insert(CERT_ORG, HeaderValue::from_static("cluster"));
        headers.append(CERT_OU, HeaderValue::from_static("swarm-manager"));
        headers.append(CERT_OU, HeaderValue::from_static("swarm-worker"));
        headers.insert(REMOTE_ADDR, HeaderValue::from_static("192.0.2.1:1"));
        headers.insert(REDIRECT, HeaderValue::from_static("192.0.2.1:1"));
        headers
    }

    #[test]
    fn forged_metadata_is_overwritten() {
        let mut headers = forged_headers();
        set_origin(&mut headers, &connection(Some(Role::Worker))).unwrap();
        let read_back = read(&headers).unwrap();
        assert_eq!(read_back.node_id, "node");
        assert_eq!(read_back.units, ["swarm-worker"]);
        assert_eq!(read_back.remote_addr, "192.0.2.7:1234".parse().ok());
        assert_eq!(headers.get(REDIRECT).unwrap(), "192.0.2.7:1234");

        let mut headers = forged_headers();
        set_origin(&mut headers, &connection(None)).unwrap();
        let blank = read(&headers).unwrap();
        assert_eq!((blank.node_id.as_str(), blank.units.len()), ("", 0));
    }

    #[test]
    fn already_forwarded_or_local_request_is_rejected() {
        let error =
            set_origin(&mut forged_headers(), &connection(Some(Role::Manager))).unwrap_err();
        assert_eq!(error.code(), Code::ResourceExhausted);
        assert!(is_second_redirect(&error));
        assert_eq!(
            error.message(),
            "more than one redirect to leader from: 192.0.2.1:1"
        );
        let local = Connection::local(CancellationToken::new());
        let error = set_origin(&mut HeaderMap::new(), &local).unwrap_err();
        assert_eq!(error.message(), "remote addr is not found in context");
    }

    #[test]
    fn any_forwarding_key_from_a_manager_prevents_a_second_hop() {
        for (key, value) in &forged_headers() {
            let mut headers = HeaderMap::from_iter([(key.clone(), value.clone())]);
            let error = set_origin(&mut headers, &connection(Some(Role::Manager))).unwrap_err();
            assert!(is_second_redirect(&error), "{key}");
        }
    }

    #[test]
    fn malformed_marker_makes_the_caller_anonymous() {
        assert_eq!(read(&HeaderMap::new()), None);
        let mut headers = forged_headers();
        headers.append(IS_FORWARDED, HeaderValue::from_static("true"));
        assert_eq!(read(&headers), Some(Forwarded::default()));
        headers.insert(IS_FORWARDED, HeaderValue::from_static("TRUE"));
        assert_eq!(read(&headers), Some(Forwarded::default()));
    }

    #[test]
    fn direct_call_of_a_manager_is_forwarded_in_its_name() {
        let mut headers = HeaderMap::new();
        set_origin(&mut headers, &connection(Some(Role::Manager))).unwrap();
        let expected = Forwarded {
            node_id: "node".into(),
            organization: "cluster".into(),
            units: vec!["swarm-manager".into()],
            remote_addr: "192.0.2.7:1234".parse().ok(),
        };
        assert_eq!(read(&headers), Some(expected));

        strip_metadata(&mut headers);
        assert_eq!(headers, HeaderMap::new());
    }

    #[test]
    fn subject_with_a_line_break_is_not_forwarded() {
        let mut worker = connection(Some(Role::Worker));
        Arc::make_mut(worker.subject.as_mut().unwrap()).node_id = "node\nother".into();
        let error = set_origin(&mut HeaderMap::new(), &worker).unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
    }
}
