//! Attacks on a `deploy` listener. It is a follower's, so its limits must reach the leader.

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, wait_for};

const SCRIPT: &str = "tests/data/docker-api/access";

static NAME: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\$([a-z_]+):([a-zA-Z_]+)").unwrap());
static PATH: LazyLock<Regex> = LazyLock::new(|| Regex::new("@(/[a-z]+/[a-z_]+)").unwrap());
static REPEAT: LazyLock<Regex> = LazyLock::new(|| Regex::new(r#"\$([0-9]+)\*("[^"]*")"#).unwrap());
static ID: LazyLock<Regex> = LazyLock::new(|| Regex::new("[0-9a-z]{25}").unwrap());

/// A client of the sockets `admin`, `deploy` and `view` in a directory.
struct Client(PathBuf);

impl Client {
    fn send(&self, role: &str, method: &str, path: &str, body: &str) -> (u16, String) {
        let mut stream = UnixStream::connect(self.0.join(role)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = format!(
            "{method} {path} HTTP/1.0\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), body.to_owned())
    }

    fn inspect(&self, path: &str) -> Value {
        serde_json::from_str(&self.send("admin", "GET", path, "").1).unwrap()
    }
}

/// Runs `ROLE METHOD PATH [BODY] [| POINTER]`, with the abbreviations that the script explains.
impl goldenscript::Runner for Client {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let line = NAME.replace_all(
            &command.name,
            r#""Name":"$2","Labels":{"com.docker.stack.namespace":"$1"}"#,
        );
        let line = line.replace("$TASK", r#""TaskTemplate":{"ContainerSpec":{"Image":"a:1""#);
        let line = PATH.replace_all(&line, |found: &regex::Captures| {
            self.inspect(&found[1])["ID"].as_str().unwrap().to_owned()
        });
        let line = REPEAT.replace_all(&line, |found: &regex::Captures| {
            vec![&found[2]; found[1].parse().unwrap()].join(",")
        });

        let (request, pointer) = line.split_once(" | ").unwrap_or((&*line, ""));
        let words: Vec<&str> = request.splitn(4, ' ').chain([""]).collect();
        let (status, body) = wait_for("no race with the allocator", TIMEOUT, || {
            let mut path = words[2].to_owned();
            if let Some((object, _)) = words[2].split_once("/update") {
                let separator = if path.contains('?') { '&' } else { '?' };
                let version = self.inspect(object)["Version"]["Index"].take();
                path += &format!("{separator}version={version}");
            }
            match self.send(words[0], words[1], &path, words[3]) {
                (_, body) if body.contains("out of sequence") => Err(body),
                response => Ok(response),
            }
        });

        let body: Value = serde_json::from_str(&body).unwrap_or_default();
        let text = match body["message"].as_str() {
            Some(message) => message.rsplit("desc = ").next().unwrap().to_owned(),
            None if pointer.is_empty() => String::new(),
            None => body.pointer(pointer).unwrap_or(&Value::Null).to_string(),
        };
        let text = ID.replace_all(&text, "<id>");
        Ok(format!("{status} {text}").trim_end().to_owned())
    }
}

#[test]
fn deploy_listener_gives_up_neither_a_host_nor_another_stack() {
    let leader = Swarmd::start(&[]);
    let (address, token) = (leader.remote(), leader.token("manager"));
    let mut follower = Swarmd::prepare(&["--join-addr", &address, "--join-token", &token]);
    let dir = follower.dir.path().join("sockets");
    for setting in [
        "admin",
        "view,role=view",
        "deploy,role=deploy,stack=app,network=public,network=host",
    ] {
        let flag = format!("--listen-docker-api={}/{setting}", dir.display());
        follower.flags.push(flag);
    }
    follower.start_and_wait_ready();
    let mut client = Client(dir);
    wait_for("the follower serves", TIMEOUT, || {
        match client.send("admin", "GET", "/networks/ingress", "") {
            (200, _) => Ok(()),
            (_, body) => Err(body),
        }
    });
    goldenscript::run(&mut client, SCRIPT).unwrap();

    // Refusals are logged briefly and at a limited rate, and a flood of them hides no refused write.
    for number in 0..500 {
        let path = format!("/flood{number}/{}", "x".repeat(2000));
        assert_eq!(client.send("deploy", "GET", &path, "").0, 403);
    }
    assert_eq!(
        client.send("deploy", "DELETE", "/services/shop_api", "").0,
        403
    );
    follower.wait_line("/services/shop_api");
    let flood = Vec::from_iter(
        follower
            .read_log()
            .iter()
            .filter(|line| line.contains("/flood")),
    );
    assert!((1..=400).contains(&flood.len()), "{} lines", flood.len());
    assert!(flood.iter().all(|line| line.len() < 800), "{}", flood[0]);
}

#[test]
fn invalid_listeners_stop_the_start() {
    for (flags, expected) in [
        ("tcp://127.0.0.1:2375", "only with TLS"),
        ("tcp://:1,cacert=/none,cert=b,key=c", "cannot read /none"),
        ("a,group=no-such-group", "has no group"),
        ("a --listen-docker-api a,role=view", "is given twice"),
        (
            "a,role=deploy,stack=s --allow-engine-managers",
            "not enforce",
        ),
    ] {
        let flags = Vec::from_iter(["--listen-docker-api"].into_iter().chain(flags.split(' ')));
        assert_contains(&Swarmd::prepare(&flags).start_expecting_failure(), expected);
    }
}
