use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use super::{connection::respond, *};

fn test_routes(path: &str) -> HttpResponse {
    match path {
        "/fine" => HttpResponse::text(HttpResponse::OK, "fine\n"),
        "/unavailable" => HttpResponse::text(HttpResponse::UNAVAILABLE, ""),
        "/large" => HttpResponse::text(HttpResponse::OK, "x".repeat(4 << 20)),
        "/panics" => panic!("intentional panic"),
        _ => HttpResponse::text(HttpResponse::NOT_FOUND, ""),
    }
}

fn status(request: &str) -> Option<String> {
    let response = respond(request.as_bytes(), &|path| route(&test_routes, path))?;
    let text = String::from_utf8(response).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let length = head.split("Content-Length: ").nth(1).unwrap();
    let length: usize = length.split("\r\n").next().unwrap().parse().unwrap();
    let is_head = request.starts_with("HEAD");
    assert_eq!(body.len(), if is_head { 0 } else { length }, "{head}");
    assert!(head.ends_with("Connection: close"), "{head}");
    Some(head[9..12].to_owned())
}

#[test]
fn requests_get_expected_status_codes() {
    let long = format!("GET /fine HTTP/1.1\r\nX: {}", "y".repeat(9000));
    let table = [
        ("GET /fine HTTP/1.1\r\nHost: x\r\n\r\n", Some("200")),
        ("GET /fine?a=/unavailable HTTP/1.0\n\n", Some("200")),
        ("HEAD /fine HTTP/1.1\r\n\r\n", Some("200")),
        ("GET /unavailable HTTP/1.1\r\n\r\n", Some("503")),
        ("GET /panics HTTP/1.1\r\n\r\n", Some("503")),
        ("GET / HTTP/1.1\r\n\r\n", Some("404")),
        (
            "POST /fine HTTP/1.1\r\nContent-Length: 5\r\n\r\n",
            Some("405"),
        ),
        ("GET /fine HTTP/2\r\n\r\n", Some("400")),
        ("GET /a b HTTP/1.1\r\n\r\n", Some("400")),
        // RFC 9112 allows empty lines before the request line.
        ("\r\n\r\n", None),
        ("GET /fine HTTP/1.1\r\nno colon\r\n\r\n", Some("400")),
        ("GET /fine HTTP/1.1\r\nHost: x\r\n", None),
        ("", None),
        (&long, Some("431")),
    ];
    for (request, expected) in table {
        assert_eq!(status(request).as_deref(), expected, "{request:.60}");
    }

    let junk = respond(b"\xff\xfe\n\n", &|path| route(&test_routes, path)).unwrap();
    assert!(junk.starts_with(b"HTTP/1.1 400"));
}

fn get(addr: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

#[test]
fn slow_clients_do_not_block_others_or_shutdown() {
    let server = HttpServer::start("127.0.0.1:0", Arc::new(test_routes)).unwrap();
    let addr = server.addr();
    let taken = HttpServer::start(addr, Arc::new(test_routes)).unwrap_err();
    assert!(taken.to_string().contains("cannot listen on"), "{taken}");

    // Slow clients send nothing, send a partial request, or never read the response.
    let mut slow = Vec::new();
    for n in 0..3 * MAX_CLIENTS {
        let mut stream = TcpStream::connect(addr).unwrap();
        match n % 3 {
            0 => {}
            1 => stream.write_all(b"GET /fi").unwrap(),
            _ => stream.write_all(b"GET /large HTTP/1.1\r\n\r\n").unwrap(),
        }
        slow.push(stream);
        assert!(get(addr, "/fine").ends_with("\r\n\r\nfine\n"));
    }

    assert_eq!(
        get(addr, "/large").split_once("\r\n\r\n").unwrap().1.len(),
        4 << 20
    );
    assert!(get(addr, "/panics").starts_with("HTTP/1.1 503"));

    // A request with a body still gets its response.
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.write_all(b"POST /fine HTTP/1.1\r\n\r\n").unwrap();
    stream.write_all(&[b'x'; 10_000]).unwrap();
    let mut text = String::new();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    stream.read_to_string(&mut text).unwrap();
    assert!(text.starts_with("HTTP/1.1 405"), "{text}");

    drop(server);
    assert!(
        TcpStream::connect(addr).is_err(),
        "the listener must be closed"
    );
}

#[test]
fn incomplete_request_times_out() {
    let server = HttpServer::start("127.0.0.1:0", Arc::new(test_routes)).unwrap();
    let mut stream = TcpStream::connect(server.addr()).unwrap();
    stream.write_all(b"GET /fine HTTP/1.1\r\n").unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    let mut text = String::new();
    let _ = stream.read_to_string(&mut text); // closed, or reset
    assert_eq!(text, "");
}

#[test]
#[cfg(target_os = "linux")]
fn port_is_released_while_a_child_process_has_the_descriptor() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let inherited = listener.try_clone().unwrap();
    let addr = inherited.local_addr().unwrap();
    let (stop, stopped) = UnixStream::pair().unwrap();
    stop.shutdown(Shutdown::Both).unwrap();
    HttpLoop {
        listener,
        stopped,
        routes: Arc::new(test_routes),
        clients: Vec::new(),
    }
    .run();
    assert!(TcpStream::connect(addr).is_err());
}
