//! HTTP responses.

pub(crate) struct HttpResponse {
    status: &'static str,
    content_type: &'static str,
    body: String,
}

impl HttpResponse {
    pub(crate) const OK: &str = "200 OK";
    pub(crate) const NOT_FOUND: &str = "404 Not Found";
    pub(crate) const UNAVAILABLE: &str = "503 Service Unavailable";

    pub(crate) fn text(status: &'static str, body: impl Into<String>) -> Self {
        Self {
            status,
            content_type: "text/plain; charset=utf-8",
            body: body.into(),
        }
    }

    pub(crate) fn ok(content_type: &'static str, body: String) -> Self {
        Self {
            content_type,
            ..Self::text(Self::OK, body)
        }
    }

    pub(crate) fn encode(&self, with_body: bool) -> Vec<u8> {
        let status = self.status;
        let content_type = self.content_type;
        let length = self.body.len();
        let body = if with_body { &self.body } else { "" };
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\n\
             Allow: GET, HEAD\r\nCache-Control: no-store\r\nConnection: close\r\n\r\n{body}"
        )
        .into_bytes()
    }
}
