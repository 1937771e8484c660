//! The one WebSocket extension there is, permessage-deflate: whether an offer of it can be taken up (RFC 7692 section 7.1).
//!
//! Compressed frames are made once for everybody ([`crate::deflate`]), so an offer is taken up only as it fits them: their window
//! is [`WINDOW_BITS`] and is never forgotten for one peer alone. The peer has to begin anew with each of its messages, so that
//! nothing has to be kept for it.

/// The window of compressed frames, as a power of two: 4 KiB, the most that the Python package `websockets` asks for.
pub(crate) const WINDOW_BITS: u8 = 12;

const ANSWER: &str = "permessage-deflate; client_no_context_takeover";
const BOUNDED_ANSWER: &str = "permessage-deflate; server_max_window_bits=12; client_no_context_takeover";

/// The answer to the first offer that can be taken up, if there is one; `offers` are the values of `Sec-WebSocket-Extensions`.
pub fn agree<'a>(offers: impl Iterator<Item = &'a [u8]>) -> Option<&'static str> {
    offers.filter_map(|field| std::str::from_utf8(field).ok()).flat_map(|field| field.split(',')).find_map(answer)
}

fn answer(offer: &str) -> Option<&'static str> {
    let mut parts = offer.split(';').map(str::trim);
    if parts.next() != Some("permessage-deflate") {
        return None;
    }
    let mut seen = Vec::new();
    let mut answer = ANSWER;
    for parameter in parts {
        let (name, value) = match parameter.split_once('=') {
            Some((name, value)) => (name.trim_end(), Some(value.trim_start().trim_matches('"'))),
            None => (parameter, None),
        };
        // RFC 7692 section 7.1: an offer with a parameter twice, or with a value it cannot have, is none.
        if seen.contains(&name) {
            return None;
        }
        seen.push(name);
        match (name, value) {
            ("client_no_context_takeover", None) | ("client_max_window_bits", None) => {}
            ("client_max_window_bits", Some(bits)) if window_bits(bits).is_some() => {}
            ("server_max_window_bits", Some(bits)) if window_bits(bits)? >= WINDOW_BITS => answer = BOUNDED_ANSWER,
            _ => return None,
        }
    }
    Some(answer)
}

/// A size of a window, 8 to 15 without a leading zero.
fn window_bits(text: &str) -> Option<u8> {
    text.parse().ok().filter(|bits| (8..=15).contains(bits) && !text.starts_with(['0', '+']))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agreed(fields: &[&str]) -> Option<&'static str> {
        agree(fields.iter().map(|field| field.as_bytes()))
    }

    #[test]
    fn offers_of_browsers_and_libraries_are_taken_up() {
        for offer in [
            "permessage-deflate",
            "permessage-deflate; client_max_window_bits",
            "x-webkit-deflate-frame, permessage-deflate;client_no_context_takeover ; client_max_window_bits=9",
        ] {
            assert_eq!(agreed(&[offer]), Some(ANSWER), "{offer}");
        }
        let of_python = "permessage-deflate; server_max_window_bits=12; client_max_window_bits=12";
        assert_eq!(agreed(&["other", of_python]), Some(BOUNDED_ANSWER));
        assert_eq!(agreed(&["permessage-deflate; server_max_window_bits=\"15\""]), Some(BOUNDED_ANSWER));
    }

    #[test]
    fn what_shared_frames_cannot_keep_is_declined() {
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
            assert_eq!(agreed(&[offer]), None, "{offer}");
        }
        let second = "permessage-deflate; server_no_context_takeover, permessage-deflate";
        assert_eq!(agreed(&[second]), Some(ANSWER), "the next offer may do");
        assert_eq!(agree([b"\xffpermessage-deflate".as_slice()].into_iter()), None);
    }

    proptest::proptest! {
        #[test]
        fn a_window_is_named_only_to_who_has_asked_for_one(
            offer in "(permessage-deflate|[,é])(; ?(client|server)_max_window_bits(=[0-9\"+é ]{0,3}|=1[0-9])?|[;=é]){0,3}",
        ) {
            if let Some(answer) = agreed(&[offer.as_str()]) {
                assert_eq!(answer == BOUNDED_ANSWER, offer.contains("server_max_window_bits"));
            }
        }
    }
}
