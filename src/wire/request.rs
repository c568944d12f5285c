//! The header that makes a message a request, and the entries of a reply stream.

use std::fmt::NumBuffer;

use super::{
    decimal,
    entry::Entry,
    headers::{Headers, REQUEST_HEADER},
    id::StreamId,
    resp::{self, Cursor},
};

/// The buffer size for [`RequestHeader::encode`].
pub(crate) const MAX_REQUEST_BYTES: usize =
    NAME_BYTES + 3 * (1 + decimal::MAX_DIGITS) + 1 + FENCED.len();

/// Limits a stream that is not read. A requester has at most one awaited reply per thread.
const MAX_REPLIES: &[u8] = b"10000";

const NAME_BYTES: usize = 32;

/// Precedes the start, so that a handler of 0.4 finds the header invalid and does not execute the request.
const FENCED: &[u8] = b"fenced";

const CALL: [u8; 1] = *b"i";
const STATUS: [u8; 1] = *b"s";
const TRANSACTIONAL: [u8; 1] = *b"w";
/// The value of [`TRANSACTIONAL`] if the commit has sealed the request. Handlers of 0.6 and earlier write `1`.
const SEALED: &[u8] = b"2";

/// The last part of a reply stream's key: 32 lowercase hex digits. It cannot spell another kind of key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReplyStreamName([u8; NAME_BYTES]);

impl ReplyStreamName {
    pub(crate) fn new(random: [u8; NAME_BYTES / 2]) -> Self {
        let mut name = [0; NAME_BYTES];
        super::write_hex(&random, &mut name);
        Self(name)
    }

    fn parse(text: &[u8]) -> Option<Self> {
        let is_digit = |b: &u8| matches!(b, b'0'..=b'9' | b'a'..=b'f');
        let name = text.try_into().ok()?;
        text.iter().all(is_digit).then_some(Self(name))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Names the keys of a topic's requests. They share a prefix, which one ACL rule covers.
#[derive(Clone, Debug)]
pub(crate) struct ReplyKeys(pub(super) String);

impl ReplyKeys {
    pub(crate) fn prefix(&self) -> &str {
        &self.0
    }

    pub(crate) fn stream(&self, name: ReplyStreamName) -> Vec<u8> {
        self.of_requester(name, b"")
    }

    /// The hash that identifies the current stream of that name.
    pub(crate) fn epoch(&self, name: ReplyStreamName) -> Vec<u8> {
        self.of_requester(name, b":epoch")
    }

    /// Exists once a request is committed or cancelled, and then keeps every copy of it from committing.
    pub(crate) fn seal(&self, name: ReplyStreamName, call: u64) -> Vec<u8> {
        self.of_requester(name, format!(":{call}").as_bytes())
    }

    /// The hash of the consumers that have served the topic with a transactional reply handler. A transactional requester
    /// adds the empty field.
    pub(crate) fn served(&self) -> String {
        format!("{}served", self.0)
    }

    /// Expires at the first deadline of the requests that a lane commits.
    pub(crate) fn guard(&self, lane_token: &str) -> String {
        format!("{}fence:{lane_token}", self.0)
    }

    fn of_requester(&self, name: ReplyStreamName, suffix: &[u8]) -> Vec<u8> {
        [self.0.as_bytes(), name.as_bytes(), suffix].concat()
    }
}

/// Stored as `<stream> <call> <timeout> [fenced] [<start>]`. Readers ignore further words.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RequestHeader {
    pub(crate) stream: ReplyStreamName,
    /// Unique among the requests that name `stream`.
    pub(crate) call: u64,
    pub(crate) timeout_us: u64,
    /// The Unix time from which the timeout counts, on the server of the reply stream. `None` for the time of the entry.
    pub(crate) start_us: Option<u64>,
    /// Whether only a commit that checks the deadline and the caller's cancellation may execute the request.
    pub(crate) is_fenced: bool,
}

/// A request header that cannot be parsed.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct InvalidRequest;

impl RequestHeader {
    /// Returns `None` for a message that is not a request.
    pub(crate) fn find(headers: Headers<'_>) -> Result<Option<Self>, InvalidRequest> {
        let text = headers.get(REQUEST_HEADER).map_err(|_| InvalidRequest)?;
        text.map(|text| Self::parse(text).ok_or(InvalidRequest))
            .transpose()
    }

    fn parse(text: &[u8]) -> Option<Self> {
        let mut words = text.split(|b| *b == b' ').peekable();
        Some(Self {
            stream: ReplyStreamName::parse(words.next()?)?,
            call: decimal::parse(words.next()?)?,
            timeout_us: decimal::parse(words.next()?)?,
            is_fenced: words.next_if_eq(&FENCED).is_some(),
            start_us: match words.next() {
                Some(word) => Some(decimal::parse(word)?),
                None => None,
            },
        })
    }

    pub(crate) fn encode(self, buf: &mut [u8; MAX_REQUEST_BYTES]) -> &[u8] {
        buf[..NAME_BYTES].copy_from_slice(&self.stream.0);

        let mut end = NAME_BYTES;
        let mut add = |word: &[u8]| {
            buf[end] = b' ';
            buf[end + 1..][..word.len()].copy_from_slice(word);
            end += 1 + word.len();
        };

        let digits = &mut NumBuffer::new();
        add(self.call.format_into(digits).as_bytes());
        add(self.timeout_us.format_into(digits).as_bytes());
        if self.is_fenced {
            add(FENCED);
        }
        if let Some(start_us) = self.start_us {
            add(start_us.format_into(digits).as_bytes());
        }
        &buf[..end]
    }
}

/// What an entry says about its call. After `Rejected` and `Failed`, the body is the reason. The last three occur only for
/// a fenced request, and scripts write them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplyStatus {
    Ok,
    Rejected,
    /// Also any status that this version does not know.
    Failed,
    /// The request has taken effect, and its reply follows unless the handler crashes.
    Committed,
    /// The request cannot commit any more, and the stream has had every entry for it.
    Cancelled,
    /// Like `Cancelled`, but the stream was recreated during the call, and may have lost the reply.
    Lost,
}

impl ReplyStatus {
    const ALL: [Self; 6] = [
        Self::Ok,
        Self::Rejected,
        Self::Failed,
        Self::Committed,
        Self::Cancelled,
        Self::Lost,
    ];

    fn name(self) -> &'static [u8] {
        match self {
            Self::Ok => b"ok",
            Self::Rejected => b"rejected",
            Self::Failed => b"failed",
            Self::Committed => b"committed",
            Self::Cancelled => b"cancelled",
            Self::Lost => b"lost",
        }
    }
}

/// An entry of a reply stream: the fields of a message, and those that match it to its call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReplyEntry<'a> {
    pub(crate) call: u64,
    pub(crate) status: ReplyStatus,
    /// Whether the entry confirms a transaction. Callers of 0.4 wait for the replicas only for such a reply.
    pub(crate) is_transactional: bool,
    /// Whether that transaction has written the request's [seal](ReplyKeys::seal). Only then is a rejection final.
    pub(crate) is_sealed: bool,
    /// Whether the request is fenced. Its caller relies on every entry, so the append does not trim. Not stored.
    pub(crate) is_fenced: bool,
    pub(crate) entry: Entry<'a>,
}

impl<'a> ReplyEntry<'a> {
    /// Returns the number of [`Self::each_arg`].
    pub(crate) fn arg_count(&self) -> usize {
        self.options().len()
            + 2 * (2 + usize::from(self.is_transactional) + self.entry.pair_count())
    }

    /// They do not recreate the stream of a caller that has died.
    fn options(&self) -> &'static [&'static [u8]] {
        if self.is_fenced {
            &[b"NOMKSTREAM", b"*"]
        } else {
            &[b"NOMKSTREAM", b"MAXLEN", b"~", MAX_REPLIES, b"*"]
        }
    }

    /// Calls `arg` with each argument of `XADD` after the key.
    pub(crate) fn each_arg(&self, mut arg: impl FnMut(&[u8])) {
        for option in self.options() {
            arg(option);
        }

        let mut pair = |name: &[u8; 1], value: &[u8]| {
            arg(name);
            arg(value);
        };
        pair(
            &CALL,
            self.call.format_into(&mut NumBuffer::new()).as_bytes(),
        );
        pair(&STATUS, self.status.name());
        if self.is_transactional {
            pair(&TRANSACTIONAL, if self.is_sealed { SEALED } else { b"1" });
        }
        self.entry.each_pair(pair);
    }

    /// Returns `None` if the fields are not those of a reply.
    fn from_pairs(pairs: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone) -> Option<Self> {
        let field = |wanted: [u8; 1]| {
            let found = pairs.clone().find(|(name, _)| *name == wanted);
            found.map(|(_, value)| value)
        };

        let status = field(STATUS)?;
        let transactional = field(TRANSACTIONAL);
        let mut known = ReplyStatus::ALL.into_iter();
        Some(Self {
            call: decimal::parse(field(CALL)?)?,
            status: known
                .find(|known| known.name() == status)
                .unwrap_or(ReplyStatus::Failed),
            is_transactional: transactional.is_some(),
            is_sealed: transactional == Some(SEALED),
            is_fenced: false,
            entry: Entry::from_pairs(pairs).ok()?,
        })
    }

    /// Calls `each` for every reply in the result of an `XREAD` of one stream, and skips other entries. Returns the last
    /// ID, or `None` unless `bytes` is such a result.
    pub(crate) fn read_all(bytes: &'a [u8], mut each: impl FnMut(Self)) -> Option<StreamId> {
        let array = |cursor: &mut Cursor<'_>| match cursor.aggregate() {
            Ok(resp::Head::Array(len)) => Some(len),
            _ => None,
        };
        let text = |cursor: &mut Cursor<'_>| Some(cursor.text().ok()??.of(bytes));

        let cursor = &mut Cursor::new(bytes, 0);
        (array(cursor)? == 1 && array(cursor)? == 2).then_some(())?;
        text(cursor)?;

        let mut last = None;
        for _ in 0..array(cursor)? {
            (array(cursor)? == 2).then_some(())?;
            last = Some(StreamId::parse(text(cursor)?)?);

            let mut fields = *cursor;
            cursor.skip().ok()?;
            let pairs = (0..array(&mut fields)? / 2)
                .map_while(move |_| text(&mut fields).zip(text(&mut fields)));
            if let Some(reply) = Self::from_pairs(pairs) {
                each(reply);
            }
        }
        last
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NAME: &str = "0123456789abcdef0123456789abcdef";

    /// Other versions and languages depend on this text.
    #[test]
    fn header_has_the_documented_form() {
        let header = |is_fenced, start_us| RequestHeader {
            stream: ReplyStreamName::parse(NAME.as_bytes()).unwrap(),
            call: 7,
            timeout_us: 50_000,
            start_us,
            is_fenced,
        };

        for (rest, header) in [
            ("7 50000", header(false, None)),
            ("7 50000 12", header(false, Some(12))),
            ("7 50000 fenced 12", header(true, Some(12))),
        ] {
            let text = format!("{NAME} {rest}");
            assert_eq!(header.encode(&mut [0; _]), text.as_bytes());
            assert_eq!(RequestHeader::parse(text.as_bytes()), Some(header));
        }

        let later = format!("{NAME} 7 50000 12 more");
        assert_eq!(
            RequestHeader::parse(later.as_bytes()),
            Some(header(false, Some(12)))
        );
    }

    #[test]
    fn header_with_another_name_or_a_missing_number_is_invalid() {
        let invalid = [
            String::new(),
            "re:s:{orders}:0 7 5".into(),
            format!("{} 7 5", NAME.to_uppercase()),
            format!("{NAME}0 7 5"),
            format!("{} 7 5", &NAME[1..]),
            format!("{NAME} 7"),
            format!("{NAME} 7 -5"),
            format!("{NAME} 7 5 soon"),
        ];
        for text in invalid {
            assert_eq!(RequestHeader::parse(text.as_bytes()), None, "{text}");
        }
    }

    fn read_result(reply: &ReplyEntry<'_>) -> Vec<u8> {
        let mut bytes = b"*1\r\n*2\r\n$1\r\nk\r\n*2\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nx\r\n$1\r\ny\r\n*2\r\n$3\r\n1-2\r\n".to_vec();
        let mut args = Vec::new();
        reply.each_arg(|arg| args.push(arg.to_vec()));
        assert_eq!(args.len(), reply.arg_count());

        let fields: Vec<_> = args[5..].iter().map(Vec::as_slice).collect();
        resp::encode_command(&mut bytes, &fields);
        bytes
    }

    proptest! {
        #[test]
        fn headers_round_trip(name: [u8; 16], call: u64, timeout_us: u64, start_us: Option<u64>, is_fenced: bool) {
            let header = RequestHeader { stream: ReplyStreamName::new(name), call, timeout_us, start_us, is_fenced };
            prop_assert_eq!(RequestHeader::parse(header.encode(&mut [0; _])), Some(header));
        }

        #[test]
        fn replies_round_trip_and_damage_does_not_panic(
            call: u64, status in 0..ReplyStatus::ALL.len(), commit in 0..3, body: Vec<u8>, at: usize, byte: u8,
        ) {
            let status = ReplyStatus::ALL[status];
            let entry = Entry { body: &body, ..Entry::default() };
            let (is_transactional, is_sealed) = (commit > 0, commit > 1);
            let reply = ReplyEntry { call, status, is_transactional, is_sealed, is_fenced: false, entry };

            let mut bytes = read_result(&reply);
            let mut found = Vec::new();
            let last = ReplyEntry::read_all(&bytes, |reply| found.push(reply));
            prop_assert_eq!((last, found), (Some(StreamId::new(1, 2)), vec![reply]));

            let at = at % bytes.len();
            bytes[at] = byte;
            ReplyEntry::read_all(&bytes, drop);
        }
    }
}
