//! Negotiation of the permessage-deflate extension (RFC 7692 section 7.1).
//!
//! Frames are compressed once for all subscribers, so an offer must allow a server window of [`WINDOW_BITS`] and server
//! context takeover. The response always sets `client_no_context_takeover`, so the server keeps no per-connection
//! inflate state.

/// Base-2 logarithm of the compression window: 4 KiB, the maximum that the Python `websockets` package asks for.
pub(crate) const WINDOW_BITS: u8 = 12;

const RESPONSE: &str = "permessage-deflate; client_no_context_takeover";
const RESPONSE_WITH_WINDOW_BITS: &str = "permessage-deflate; server_max_window_bits=12; client_no_context_takeover";

/// Returns the response to the first acceptable permessage-deflate offer. `offers` are the values of the
/// `Sec-WebSocket-Extensions` headers.
pub fn negotiate_deflate<'a>(offers: impl Iterator<Item = &'a [u8]>) -> Option<&'static str> {
    offers.filter_map(|field| std::str::from_utf8(field).ok()).flat_map(|field| field.split(',')).find_map(accept_offer)
}

fn accept_offer(offer: &str) -> Option<&'static str> {
    let mut parts = offer.split(';').map(str::trim);
    if parts.next() != Some("permessage-deflate") {
        return None;
    }
    let mut seen = Vec::new();
    let mut response = RESPONSE;
    for parameter in parts {
        let (name, value) = match parameter.split_once('=') {
            Some((name, value)) => (name.trim_end(), Some(value.trim_start().trim_matches('"'))),
            None => (parameter, None),
        };
        // RFC 7692 section 7.1: decline an offer with a duplicate parameter or an invalid value.
        if seen.contains(&name) {
            return None;
        }
        seen.push(name);
        match (name, value) {
            ("client_no_context_takeover", None) | ("client_max_window_bits", None) => {}
            ("client_max_window_bits", Some(bits)) if window_bits(bits).is_some() => {}
            ("server_max_window_bits", Some(bits)) if window_bits(bits)? >= WINDOW_BITS => {
                response = RESPONSE_WITH_WINDOW_BITS
            }
            _ => return None,
        }
    }
    Some(response)
}

/// Parses a window size parameter: 8 to 15, without a leading zero.
fn window_bits(text: &str) -> Option<u8> {
    text.parse().ok().filter(|bits| (8..=15).contains(bits) && !text.starts_with(['0', '+']))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn negotiated(fields: &[&str]) -> Option<&'static str> {
        negotiate_deflate(fields.iter().map(|field| field.as_bytes()))
    }

    #[test]
    fn common_client_offers_are_accepted() {
        for offer in [
            "permessage-deflate",
            "permessage-deflate; client_max_window_bits",
            "x-webkit-deflate-frame, permessage-deflate;client_no_context_takeover ; client_max_window_bits=9",
        ] {
            assert_eq!(negotiated(&[offer]), Some(RESPONSE), "{offer}");
        }
        let of_python = "permessage-deflate; server_max_window_bits=12; client_max_window_bits=12";
        assert_eq!(negotiated(&["other", of_python]), Some(RESPONSE_WITH_WINDOW_BITS));
        assert_eq!(negotiated(&["permessage-deflate; server_max_window_bits=\"15\""]), Some(RESPONSE_WITH_WINDOW_BITS));
    }

    #[test]
    fn offers_incompatible_with_shared_compression_are_declined() {
        for offer in [
            "",
            "deflate",
            "permessage-deflate; server_no_context_takeover",
            "permessage-deflate; server_max_window_bits=11",
            "permessage-deflate; server_max_window_bits",
            "permessage-deflate; server_max_window_bits=16",
            "permessage-deflate; server_max_window_bits=012",
            "permessage-deflate; client_max_window_bits=7",
            "permessage-deflate; client_no_context_takeover=1",
            "permessage-deflate; client_max_window_bits; client_max_window_bits",
            "permessage-deflate; else",
        ] {
            assert_eq!(negotiated(&[offer]), None, "{offer}");
        }
        let second = "permessage-deflate; server_no_context_takeover, permessage-deflate";
        assert_eq!(negotiated(&[second]), Some(RESPONSE), "a later offer can be accepted");
        assert_eq!(negotiate_deflate([b"\xffpermessage-deflate".as_slice()].into_iter()), None);
    }

    proptest::proptest! {
        #[test]
        fn window_bits_are_returned_only_if_offered(
            offer in "(permessage-deflate|[,é])(; ?(client|server)_max_window_bits(=[0-9\"+é ]{0,3}|=1[0-9])?|[;=é]){0,3}",
        ) {
            if let Some(accept_offer) = negotiated(&[offer.as_str()]) {
                assert_eq!(accept_offer == RESPONSE_WITH_WINDOW_BITS, offer.contains("server_max_window_bits"));
            }
        }
    }
}
