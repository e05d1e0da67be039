//! Tests of template expansion, errors and limits.

use super::eval::EXPANDED_BYTES_MAX;
use super::*;
use crate::api::types::{Driver, Mount, mount};

fn context() -> Context {
    Context {
        task_id: "taskID".into(),
        task_name: "serviceName.10.taskID".into(),
        task_slot: "10".into(),
        ..Context::placeholder(
            "serviceName",
            [("b", "two"), ("a", "one")]
                .map(|(k, v)| (k.to_owned(), v.to_owned()))
                .into(),
        )
    }
}

fn expand(text: &str) -> Result<Option<String>, TemplateError> {
    let context = context();
    Expander::new(&context).expand(text)
}

#[test]
fn valid_templates_expand() {
    for (template, expanded) in [
        ("", ""),
        ("{{range 3}}{{.}}{{end}}{{range 0}}{{else}}x{{end}}", "012x"),
        ("{{range 1000000000000}}a{{break}}b{{end}}", "a"),
        ("{{range 2}}a{{if 1}}{{continue}}{{end}}b{{end}}", "aa"),
        ("{{block \"x\" .Task}}{{$.Slot}}{{end}}", "10"),
        ("{{template \"x\" 1}}{{define \"x\"}}{{.}}{{end}}", "1"),
        ("plain }} text", "plain }} text"),
        ("{{.Service.Name}}-{{.Task.Slot}}", "serviceName-10"),
        ("{{.Task.Name}}", "serviceName.10.taskID"),
        ("{{ .Node.Hostname }}/{{.Node.ID}}", "nodeHostname/nodeid"),
        (
            "{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}",
            "os/architecture",
        ),
        ("{{.Service.Labels.a}}", "one"),
        ("{{index .Service.Labels \"b\"}}", "two"),
        ("{{index .Service.Labels \"none\"}}", ""),
        ("{{.Service.Labels}}", "map[a:one b:two]"),
        (
            "{{range $k, $v := .Service.Labels}}{{$k}}={{$v}},{{end}}",
            "a=one,b=two,",
        ),
        ("{{range $v := .Service.Labels}}{{$v}} {{end}}", "one two "),
        ("{{range .Service.Labels}}{{.}}{{end}}", "onetwo"),
        (
            "{{with .Service}}{{.Name}}{{$.Task.Slot}}{{end}}",
            "serviceName10",
        ),
        ("{{if eq .Task.Slot \"10\"}}ten{{else}}other{{end}}", "ten"),
        ("{{if \"\"}}a{{else if .Task.ID}}b{{else}}c{{end}}", "b"),
        ("{{join \"-\" .Service.Name .Task.Slot}}", "serviceName-10"),
        ("{{.Task.Slot | join \"-\" \"a\" \"b\"}}", "a-b-10"),
        ("{{(index .Service.Labels \"a\") | print \"x\"}}", "xone"),
        ("{{$x := .Task.Slot}}{{$x}}{{$x = \"2\"}}{{$x}}", "102"),
        ("a {{- /* trimmed */ -}} b", "ab"),
        ("a  {{- .Task.Slot -}}\n b", "a10b"),
        ("{{/* comment */}}x", "x"),
        ("{{`raw`}}{{\"q\\\"\\u0041\"}}", "rawq\"A"),
        ("{{len .Service.Name}}{{len .Service.Labels}}", "112"),
        ("{{0x10}} {{-7}} {{1_000}} {{true}}", "16 -7 1000 true"),
        ("{{and .Task.ID 0}}{{or \"\" 5}}{{not 1}}", "05false"),
        ("{{print 1 2 \"x\" 3}}{{println \"y\" 1}}", "1 2x3y 1\n"),
    ] {
        assert_eq!(
            expand(template),
            Ok(Some(expanded.to_owned())),
            "{template}"
        );
    }
}

#[test]
fn invalid_templates_report_the_cause() {
    // Each row has a template in the syntax of Go, and the whole error of its expansion.
    for (template, reason) in [
        // Fields that do not exist. The "context" is the root object, and the service in it has
        // only the labels `a` and `b`.
        (
            "{{if .Missing.x}}{{end}}",
            "can't evaluate field Missing in a context",
        ),
        (
            "{{.Nothing.here}}",
            "can't evaluate field Nothing in a context",
        ),
        (
            "{{.Service.Nothing}}",
            "can't evaluate field Nothing in a service",
        ),
        (
            "{{.Service.Labels.none}}",
            "map has no entry for key \"none\"",
        ),
        ("{{.Service.Name.x}}", "can't evaluate field x in a string"),
        ("{{.Task.Labels}}", "can't evaluate field Labels in a task"),
        // Malformed actions.
        (
            "{{.Service.Labels.a-b}}",
            "unexpected character '-' in an action",
        ),
        ("{{", "unclosed action"),
        ("{{.Service.Name", "unclosed action"),
        ("{{.Service.Name}", "unexpected character '}' in an action"),
        ("{{}}", "missing value for command"),
        ("{{if}}{{end}}", "missing value for if"),
        ("{{.Task.ID |}}", "missing value for command"),
        // Unknown functions and variables. A variable ends with the block that declares it.
        ("{{nofunction}}", "function \"nofunction\" not defined"),
        ("{{env \"HOME\"}}", "function \"env\" not defined"),
        ("{{$x}}", "undefined variable \"$x\""),
        ("{{if $x := 1}}{{end}}{{$x}}", "undefined variable \"$x\""),
        // Unbalanced blocks.
        ("{{end}}", "unexpected {{end}}"),
        ("{{else}}", "unexpected {{else}}"),
        ("{{if 1}}", "unclosed {{if}}"),
        (
            "{{if 1}}{{else}}{{else}}{{end}}",
            "expected {{end}}, found {{else}}",
        ),
        ("{{break}}", "{{break}} outside {{range}}"),
        // Malformed literals, comments and pipelines.
        ("{{\"open}}", "unterminated quoted string"),
        ("{{\"\\q\"}}", "invalid escape sequence in a quoted string"),
        ("{{`open}}", "unterminated raw quoted string"),
        ("{{'a}}", "unterminated character constant"),
        ("{{/* open }}", "unclosed comment"),
        ("{{/* a */ b}}", "comment ends before closing delimiter"),
        ("{{1x}}", "bad number syntax: \"1x\""),
        ("{{(.Task.ID}}", "unclosed left paren"),
        ("{{.Task.ID)}}", "unexpected token in command"),
        ("{{nil}}", "nil is not a command"),
        (
            "{{.Task.ID | \"x\"}}",
            "non executable command in pipeline stage 2",
        ),
        (
            "{{.Task.ID .Task.Slot}}",
            "can't give arguments to something that is not a function",
        ),
        ("{{$a, $b := 1}}", "too many declarations"),
        // Wrong arguments. `.Task.Slot` is a string, not a number.
        ("{{join}}", "join needs a separator"),
        ("{{join \",\" 1}}", "join expected a string, got a number"),
        ("{{eq .Task.Slot 10}}", "incompatible types for comparison"),
        ("{{eq .Task.Slot}}", "wrong number of arguments for eq: 1"),
        (
            "{{range .Task.Slot}}{{end}}",
            "range can't iterate over a string",
        ),
        ("{{template x}}", "expected a quoted name after template"),
    ] {
        assert_eq!(
            expand(template),
            Err(TemplateError(reason.to_owned())),
            "{template}"
        );
    }
}

#[test]
fn uncomputed_output_is_none() {
    for template in [
        "{{printf \"%05d\" 7}}",
        "{{1.5}}{{'a'}}",
        "{{.Service}}",
        "{{html .Task.ID}}{{js .Task.ID}}{{urlquery .Task.ID}}",
        "{{slice .Task.Name 0 3 | printf \"%s-%s\" .Node.ID | len}}",
        "{{if eq (printf \"%s\" .Task.Slot) \"0\"}}{{.Nothing}}{{end}}",
        "{{index .Service.Labels (printf \"zone%s\" .Task.Slot)}}",
        "{{or (slice .Task.ID 1) \"none\"}}",
    ] {
        assert_eq!(expand(template), Ok(None), "{template}");
    }
    // Branches that are not taken do not matter.
    assert_eq!(
        expand("{{if false}}{{.Nothing}}{{end}}x"),
        Ok(Some("x".to_owned()))
    );
}

#[test]
fn no_construct_hides_excessive_work() {
    for template in [
        "LOOP",
        r#"{{printf "%d" 1}}{{1.5}}{{.Service}}LOOP"#,
        r#"{{if html "a"}}{{.Nothing}}{{else}}LOOP{{end}}"#,
        r#"{{block "x" .}}LOOP{{end}}"#,
        r#"{{define "expansion"}}LOOP{{end}}"#,
        r#"{{define "x"}}{{template "x"}}{{template "x"}}{{end}}{{template "x"}}"#,
        r#"{{$n := 1000000000000}}{{if js ""}}{{$n = 1}}{{end}}{{range $n}}{{end}}"#,
        r#"{{range len (printf "%999999d" 1)}}{{end}}"#,
        r#"{{printf "%999999d%999999d" 1 1}}"#,
        r#"{{printf "%*d%*d" 999999 1 999999 1}}"#,
        r#"{{$x := "ab"}}{{range 40}}{{$x = printf "%[1]s%[1]s" $x}}{{end}}"#,
    ] {
        let template = template.replace("LOOP", "{{range 1000000000000}}{{end}}");
        let TemplateError(reason) = expand(&template).expect_err(&template);
        let limits = ["more than", "nested deeper", "how often"];
        assert!(
            limits.iter().any(|limit| reason.contains(limit)),
            "{template}: {reason}"
        );
    }
}

#[test]
fn plain_templates_have_only_fields_and_lookups() {
    for template in [
        "text }} {{.Task.Slot}}{{- .Node.ID -}}{{/* note */}}",
        r#"{{"{{"}}{{ index .Service.Labels "a.b" }}{{.Service.Labels.a}}"#,
        r#"{{secret "a"}}{{ config `b` }}{{env "C"}}{{.ImageName}}"#,
        r#"{{secret "a" | trim}}{{- secret `a`|trim -}}{{secret "a|trim"}}"#,
    ] {
        assert!(plain::is_plain(template), "{template}");
    }
    for template in [
        "{{range 9}}{{end}}",
        "{{.}}",
        "{{.Service.Labels}}",
        "{{.Service.Labels.a|js}}",
        "{{.Task.ID | trim}}",
        r#"{{secret "a" | js | trim}}"#,
        "{{.Task.ID",
        r#"{{"a" | printf "%999999s"}}"#,
        r#"{{"}}" | printf "%999999s"}}"#,
        r#"{{"\"}}" | printf "%999999s"}}"#,
        r#"{{/*/}}{{"*/}}{{range 9}}"}}"#,
        r#"{{secret "\x61"}}"#,
        r#"{{template "x"}}"#,
    ] {
        assert!(!plain::is_plain(template), "{template}");
    }
}

#[test]
fn work_is_bounded() {
    // The nesting limit is 64.
    let nested_parens = format!("{{{{{}1{}}}}}", "(".repeat(65), ")".repeat(65));
    let nested_blocks = format!("{}{}", "{{if 1}}".repeat(65), "{{end}}".repeat(65));
    for template in [&nested_parens, &nested_blocks] {
        let error = expand(template).unwrap_err();
        assert!(error.0.starts_with("nested deeper"), "{error}");
    }
    // Too many variables.
    let error = expand(&"{{$x := 1}}".repeat(1_000)).unwrap_err();
    assert!(error.0.starts_with("more than"), "{error}");
    // A string that doubles 30 times would take 2 GiB.
    let doubling = format!("{{{{$x := \"ab\"}}}}{}", "{{$x = print $x $x}}".repeat(30));
    let error = expand(&doubling).unwrap_err();
    assert!(error.0.starts_with("expands to more than"), "{error}");

    let labels = (0..300).map(|n| (format!("{n}"), "x".repeat(20))).collect();
    let context = Context::placeholder("s", labels);
    let mut expander = Expander::new(&context);
    let nested_ranges = "{{range .Service.Labels}}{{range $.Service.Labels}}{{end}}{{end}}";
    // One expansion fits the work budget. All expansions of one expander share that budget, so it
    // runs out after a few.
    let mut expansions = 0;
    let error = loop {
        match expander.expand(nested_ranges) {
            Ok(_) => expansions += 1,
            Err(error) => break error,
        }
    };
    assert!(
        expansions > 1 && expansions < 20,
        "the budget spans expansions: {expansions}"
    );
    assert!(
        error.0.starts_with("the templates of one spec need"),
        "{error}"
    );
}

#[test]
fn only_the_template_fields_are_visited() {
    let template = || "{{x}}".to_owned();
    let map = || [(template(), template())].into();
    let mut spec = ContainerSpec {
        image: template(),
        labels: map(),
        hostname: template(),
        env: vec!["{{x}}={{x}}=y".into(), template()],
        args: vec![template()],
        mounts: vec![Mount {
            source: template(),
            target: template(),
            volume_options: Some(mount::VolumeOptions {
                labels: map(),
                driver_config: Some(Driver {
                    name: template(),
                    options: map(),
                }),
                ..Default::default()
            }),
            ..Default::default()
        }],
        ..Default::default()
    };
    map_fields(&mut spec, |_, text| Ok::<_, ()>(text.replace("{{x}}", "1"))).unwrap();
    assert_eq!(spec.image, "{{x}}");
    assert_eq!(spec.labels, map());
    assert_eq!(spec.hostname, "1");
    assert_eq!(spec.env, ["{{x}}=1=y", "{{x}}"]);
    assert_eq!(spec.args, ["{{x}}"]);
    let mount = &spec.mounts[0];
    assert_eq!((mount.source.as_str(), mount.target.as_str()), ("1", "1"));
    let options = mount.volume_options.as_ref().unwrap();
    assert_eq!(options.labels["{{x}}"], "1");
    let driver = options.driver_config.as_ref().unwrap();
    assert_eq!(
        (driver.name.as_str(), driver.options["{{x}}"].as_str()),
        ("{{x}}", "1")
    );
}

#[test]
fn random_input_does_not_panic_or_hang() {
    let alphabet = [
        "{{", "}}", " -}}", "{{- ", ".", "$", "x", "(", ")", "|", ":=", "\"", "'", "`", "\\",
        "if ", "else ", "end", "range ", "define ", "-", "0", "/*", "*/", ",", "é", "\n", " ",
    ];
    // A linear congruential generator with a fixed seed.
    let mut rng_state = 1u64;
    for _ in 0..20_000 {
        let mut text = String::from("{{");
        for _ in 0..12 {
            rng_state = rng_state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            text.push_str(alphabet[(rng_state >> 33) as usize % alphabet.len()]);
        }
        let _ = expand(&text);
    }
}

#[test]
fn fuzz_template() {
    let seeds = [
        "{{.Service.Name}}-{{.Task.Slot}} {{/* comment */}}",
        r#"a"{{secret "db"}}{{.Node.Labels.a}}{{index .Service.Labels "\t"}}{{.Node.Addr}}"#,
        r#"{{range $k, $v := .Service.Labels}}{{$k}}={{$v | printf "%s"}}{{else}}x{{end}}"#,
        r#"{{- if and (eq .Node.ID "a") (not 1)}}{{join "," `b` 'c'}}{{else if 0x1}}{{end -}}"#,
        r#"{{with $x := index .Service.Labels "a"}}{{len $x}}{{end}}{{json .List | upper}}"#,
    ];
    let document = serde_json::json!({ "List": [1, "a", null], "Service": { "Name": "web" } });
    crate::testutil::fuzz::run("template", seeds.map(Vec::from).into(), move |bytes| {
        let text = String::from_utf8_lossy(bytes);
        if let Ok(Some(expanded)) = expand(&text) {
            assert!(expanded.len() <= EXPANDED_BYTES_MAX);
        }
        let _ = render(&text, &document);
        if let Ok(parts) = lookups::split(&text) {
            let printed = String::from_iter(parts.iter().map(ToString::to_string));
            assert_eq!(lookups::split(&printed), Ok(parts));
        }
        assert!(!lookups::occur_in(&lookups::escape(&text)));
    });
}
