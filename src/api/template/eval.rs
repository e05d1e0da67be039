//! Template evaluation. As in Go, `dot` is the value of `.`, which `with` and `range` rebind.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value as Json;

use super::parse::{Branch, Node, Operand, Pipeline, Term};
use super::{EXPANDED_BYTES_MAX, Expander, STEP_WORK, TemplateError, WORK_MAX};

enum EvalError {
    Invalid(String),
    /// The template may be valid but uses an unsupported construct.
    Unsupported,
}

type EvalResult<T> = Result<T, EvalError>;

#[derive(Debug, Clone, PartialEq)]
enum Value {
    Nil,
    Bool(bool),
    Int(i64),
    Str(String),
    Map(Arc<BTreeMap<String, String>>),
    Struct(StructKind),
    /// A part of a JSON document that no variant above covers: an array, object, null or float.
    Json(Json),
}

impl From<&Json> for Value {
    fn from(json: &Json) -> Value {
        match (json, json.as_i64()) {
            (_, Some(number)) => Value::Int(number),
            (Json::Bool(value), _) => Value::Bool(*value),
            (Json::String(text), _) => Value::Str(text.clone()),
            _ => Value::Json(json.clone()),
        }
    }
}

/// The structs reachable from the template context.
#[derive(Debug, Clone, Copy, PartialEq)]
enum StructKind {
    Root,
    Service,
    Node,
    Platform,
    Task,
}

/// Expands a parsed template with `.` set to `document` if given, or else to the expander's
/// context. Returns `None` if the template uses an unsupported construct.
pub(super) fn run(
    nodes: &[Node],
    expander: &mut Expander<'_>,
    document: Option<&Json>,
) -> Result<Option<String>, TemplateError> {
    let root = document.map_or(Value::Struct(StructKind::Root), Value::from);
    let mut evaluation = Evaluation {
        expander,
        variables: vec![(String::new(), root.clone())],
        output: String::new(),
    };
    match evaluation.eval_nodes(nodes, &root) {
        Ok(()) => Ok(Some(evaluation.output)),
        Err(EvalError::Unsupported) => Ok(None),
        Err(EvalError::Invalid(reason)) => Err(TemplateError(reason)),
    }
}

fn invalid<T>(reason: impl Into<String>) -> EvalResult<T> {
    Err(EvalError::Invalid(reason.into()))
}

/// Rejects an output or intermediate string of more than [`EXPANDED_BYTES_MAX`] bytes.
fn check_size(bytes: usize) -> EvalResult<()> {
    if bytes > EXPANDED_BYTES_MAX {
        return invalid(format!("expands to more than {EXPANDED_BYTES_MAX} bytes"));
    }
    Ok(())
}

struct Evaluation<'e, 'c> {
    expander: &'e mut Expander<'c>,
    /// Variables in scope, innermost last; the root variable `$` has an empty name.
    variables: Vec<(String, Value)>,
    output: String,
}

impl Evaluation<'_, '_> {
    fn eval_nodes(&mut self, nodes: &[Node], dot: &Value) -> EvalResult<()> {
        for node in nodes {
            self.charge(STEP_WORK)?;
            match node {
                Node::Text(text) => self.write(text)?,
                Node::Action(pipeline) => {
                    let value = self.eval_pipeline(pipeline, dot)?;
                    if pipeline.variables.is_empty() {
                        self.write(&format_value(&value)?)?;
                    }
                }
                Node::If(branch) => self.eval_branch(branch, dot, /* rebinds_dot */ false)?,
                Node::With(branch) => self.eval_branch(branch, dot, /* rebinds_dot */ true)?,
                Node::Range(branch) => self.eval_range(branch, dot)?,
                Node::Unsupported => return Err(EvalError::Unsupported),
            }
        }
        Ok(())
    }

    /// Deducts `bytes` from the expander's work budget ([`WORK_MAX`]), or fails if it is used up.
    fn charge(&mut self, bytes: usize) -> EvalResult<()> {
        let Some(work_left) = self.expander.work_left.checked_sub(bytes) else {
            self.expander.work_left = 0;
            return invalid(format!(
                "the templates of one spec need more than {WORK_MAX} bytes of work"
            ));
        };
        self.expander.work_left = work_left;
        Ok(())
    }

    fn write(&mut self, text: &str) -> EvalResult<()> {
        check_size(self.output.len() + text.len())?;
        self.output.push_str(text);
        self.charge(text.len())
    }

    /// Evaluates an `if` or, with `rebinds_dot`, a `with`.
    fn eval_branch(&mut self, branch: &Branch, dot: &Value, rebinds_dot: bool) -> EvalResult<()> {
        let outer_variable_count = self.variables.len();
        let value = self.eval_pipeline(&branch.pipeline, dot)?;
        match (is_true(&value), rebinds_dot) {
            (true, true) => self.eval_nodes(&branch.then, &value)?,
            (true, false) => self.eval_nodes(&branch.then, dot)?,
            (false, _) => self.eval_nodes(&branch.otherwise, dot)?,
        }
        self.variables.truncate(outer_variable_count);
        Ok(())
    }

    fn eval_range(&mut self, branch: &Branch, dot: &Value) -> EvalResult<()> {
        let outer_variable_count = self.variables.len();
        let value = self.eval_pipeline(&branch.pipeline, dot)?;
        let text = |text: &String| Value::Str(text.clone());
        let entries: Vec<(Value, Value)> = match value {
            Value::Map(map) => {
                self.charge(map.iter().map(|(k, v)| k.len() + v.len() + STEP_WORK).sum())?;
                map.iter().map(|(k, v)| (text(k), text(v))).collect()
            }
            Value::Json(Json::Object(map)) => {
                map.iter().map(|(k, v)| (text(k), v.into())).collect()
            }
            Value::Json(Json::Array(list)) => (0..)
                .map(Value::Int)
                .zip(list.iter().map(Value::from))
                .collect(),
            Value::Json(Json::Null) => Vec::new(),
            // Not an error, because newer Docker Engines can range over integers.
            Value::Int(_) => return Err(EvalError::Unsupported),
            other => return invalid(format!("range can't iterate over a {}", type_name(&other))),
        };
        if entries.is_empty() {
            self.eval_nodes(&branch.otherwise, dot)?;
        }
        for (key, value) in entries {
            // `range $v := ...` binds the value, and `range $k, $v := ...` also the key.
            if let [key_name, _] = &branch.pipeline.variables[..] {
                self.set_variable(key_name, key);
            }
            if let Some(value_name) = branch.pipeline.variables.last() {
                self.set_variable(value_name, value.clone());
            }
            let variable_count = self.variables.len();
            self.eval_nodes(&branch.then, &value)?;
            self.variables.truncate(variable_count);
        }
        self.variables.truncate(outer_variable_count);
        Ok(())
    }

    /// Evaluates a pipeline and assigns the result to its variables.
    fn eval_pipeline(&mut self, pipeline: &Pipeline, dot: &Value) -> EvalResult<Value> {
        let mut result = None;
        for command in &pipeline.commands {
            result = Some(self.eval_command(command, dot, result)?);
        }
        let value = result.unwrap_or(Value::Nil);
        for name in &pipeline.variables {
            if pipeline.declares {
                self.variables.push((name.clone(), value.clone()));
            } else {
                self.set_variable(name, value.clone());
            }
        }
        Ok(value)
    }

    /// Assigns to the innermost variable of that name.
    fn set_variable(&mut self, name: &str, value: Value) {
        if let Some(variable) = self.variable(name) {
            *variable = value;
        }
    }

    /// Evaluates one stage of a pipeline. `piped` is the previous stage's result, if there is one.
    fn eval_command(
        &mut self,
        command: &[Operand],
        dot: &Value,
        piped: Option<Value>,
    ) -> EvalResult<Value> {
        let Some((first, arguments)) = command.split_first() else {
            return Err(EvalError::Unsupported);
        };
        if let Term::Function(name) = &first.term {
            let value = self.call(name, arguments, dot, piped)?;
            return self.eval_fields(value, &first.fields);
        }
        if !arguments.is_empty() || piped.is_some() {
            return invalid("can't give arguments to something that is not a function");
        }
        self.eval_operand(first, dot)
    }

    fn eval_operand(&mut self, operand: &Operand, dot: &Value) -> EvalResult<Value> {
        self.charge(STEP_WORK)?;
        let term = match &operand.term {
            Term::Dot => dot.clone(),
            Term::Variable(name) => match self.variable(name) {
                Some(value) => value.clone(),
                None => return invalid(format!("undefined variable \"${name}\"")),
            },
            Term::Function(name) => self.call(name, &[], dot, None)?,
            Term::Str(value) => Value::Str(value.clone()),
            Term::Int(value) => Value::Int(*value),
            Term::Bool(value) => Value::Bool(*value),
            Term::Nil => Value::Nil,
            Term::OtherConstant => return Err(EvalError::Unsupported),
            Term::Nested(pipeline) => self.eval_pipeline(pipeline, dot)?,
        };
        self.eval_fields(term, &operand.fields)
    }

    fn variable(&mut self, name: &str) -> Option<&mut Value> {
        let (_, value) = self.variables.iter_mut().rfind(|(key, _)| key == name)?;
        Some(value)
    }

    fn eval_fields(&mut self, term: Value, fields: &[String]) -> EvalResult<Value> {
        let value = fields
            .iter()
            .try_fold(term, |value, field| self.eval_field(&value, field))?;
        if let Value::Str(text) = &value {
            self.charge(text.len())?;
        }
        Ok(value)
    }

    fn eval_field(&self, value: &Value, field: &str) -> EvalResult<Value> {
        let context = self.expander.context;
        let text = |text: &String| Ok(Value::Str(text.clone()));
        match (value, field) {
            (Value::Json(json), key) => Ok(Value::from(&json[key])),
            (Value::Map(map), key) => match map.get(key) {
                Some(value) => text(value),
                None => invalid(format!("map has no entry for key {key:?}")),
            },
            (Value::Struct(StructKind::Root), "Service") => Ok(Value::Struct(StructKind::Service)),
            (Value::Struct(StructKind::Root), "Node") => Ok(Value::Struct(StructKind::Node)),
            (Value::Struct(StructKind::Root), "Task") => Ok(Value::Struct(StructKind::Task)),
            (Value::Struct(StructKind::Service), "ID") => text(&context.service_id),
            (Value::Struct(StructKind::Service), "Name") => text(&context.service_name),
            (Value::Struct(StructKind::Service), "Labels") => {
                Ok(Value::Map(self.expander.labels.clone()))
            }
            (Value::Struct(StructKind::Node), "ID") => text(&context.node_id),
            (Value::Struct(StructKind::Node), "Hostname") => text(&context.node_hostname),
            (Value::Struct(StructKind::Node), "Platform") => {
                Ok(Value::Struct(StructKind::Platform))
            }
            (Value::Struct(StructKind::Platform), "OS") => text(&context.node_os),
            (Value::Struct(StructKind::Platform), "Architecture") => {
                text(&context.node_architecture)
            }
            (Value::Struct(StructKind::Task), "ID") => text(&context.task_id),
            (Value::Struct(StructKind::Task), "Name") => text(&context.task_name),
            (Value::Struct(StructKind::Task), "Slot") => text(&context.task_slot),
            (other, field) => invalid(format!(
                "can't evaluate field {field} in a {}",
                type_name(other)
            )),
        }
    }

    fn call(
        &mut self,
        name: &str,
        arguments: &[Operand],
        dot: &Value,
        piped: Option<Value>,
    ) -> EvalResult<Value> {
        if matches!(name, "and" | "or") {
            return self.short_circuit(name == "and", arguments, dot, piped);
        }
        let mut values = Vec::with_capacity(arguments.len() + 1);
        for argument in arguments {
            values.push(self.eval_operand(argument, dot)?);
        }
        values.extend(piped);
        call_builtin(name, &values)
    }

    /// Returns the first false argument of `and` or the first true one of `or`, or else the last.
    fn short_circuit(
        &mut self,
        is_and: bool,
        arguments: &[Operand],
        dot: &Value,
        piped: Option<Value>,
    ) -> EvalResult<Value> {
        let mut last = None;
        for argument in arguments {
            let value = self.eval_operand(argument, dot)?;
            if is_true(&value) != is_and {
                return Ok(value);
            }
            last = Some(value);
        }
        match piped.or(last) {
            Some(value) => Ok(value),
            None => invalid("wrong number of arguments: want at least 1, got 0"),
        }
    }
}

/// Returns the arguments of the function `name`, which must all be strings.
fn string_arguments<'a>(name: &str, values: &'a [Value]) -> EvalResult<Vec<&'a str>> {
    let as_str = |value: &'a Value| match value {
        Value::Str(text) => Ok(text.as_str()),
        other => invalid(format!(
            "{name} expected a string, got a {}",
            type_name(other)
        )),
    };
    values.iter().map(as_str).collect()
}

/// Calls a built-in function that does not short-circuit.
fn call_builtin(name: &str, values: &[Value]) -> EvalResult<Value> {
    match (name, values) {
        ("json", [Value::Json(json)]) => Ok(Value::Str(json.to_string())),
        ("json", [Value::Str(text)]) => Ok(Value::Str(Json::from(text.as_str()).to_string())),
        ("json", [other]) => format_value(other).map(Value::Str),
        ("lower", [Value::Str(text)]) => Ok(Value::Str(text.to_lowercase())),
        ("upper", [Value::Str(text)]) => Ok(Value::Str(text.to_uppercase())),
        ("len", [Value::Json(json)]) => Ok(length(format_elements(json)?.len())),
        ("join", [Value::Json(json), Value::Str(separator)]) => {
            Ok(Value::Str(format_elements(json)?.join(separator)))
        }
        ("index", [Value::Json(json), Value::Str(key)]) => Ok(Value::from(&json[key])),
        ("index", [Value::Json(json), Value::Int(index)]) => {
            Ok(Value::from(&json[*index as usize]))
        }
        ("not", [value]) => Ok(Value::Bool(!is_true(value))),
        ("len", [Value::Str(text)]) => Ok(length(text.len())),
        ("len", [Value::Map(map)]) => Ok(length(map.len())),
        ("len", [other]) => invalid(format!("len of a {}", type_name(other))),
        ("index", [value]) => Ok(value.clone()),
        ("index", [Value::Map(map), Value::Str(key)]) => {
            Ok(Value::Str(map.get(key).cloned().unwrap_or_default()))
        }
        ("join", _) => join(values),
        ("print" | "println", _) => print(values, name == "println"),
        ("eq", [first, others @ ..]) if !others.is_empty() => {
            let mut equals_any = false;
            for other in others {
                equals_any |= equal(first, other)?;
            }
            Ok(Value::Bool(equals_any))
        }
        ("ne", [left, right]) => equal(left, right).map(|equal| Value::Bool(!equal)),
        ("lt", [left, right]) => less(left, right).map(Value::Bool),
        ("ge", [left, right]) => less(left, right).map(|less| Value::Bool(!less)),
        ("gt", [left, right]) => less(right, left).map(Value::Bool),
        ("le", [left, right]) => less(right, left).map(|less| Value::Bool(!less)),
        ("not" | "len" | "eq" | "ne" | "lt" | "le" | "gt" | "ge", _) | ("index", []) => invalid(
            format!("wrong number of arguments for {name}: {}", values.len()),
        ),
        _ => Err(EvalError::Unsupported),
    }
}

/// Formats each element of an array, or each member of an object as `key:value`.
fn format_elements(json: &Json) -> EvalResult<Vec<String>> {
    let text = |value: &Json| format_value(&value.into());
    match json {
        Json::Array(list) => list.iter().map(text).collect(),
        Json::Object(map) => map
            .iter()
            .map(|(key, value)| Ok(format!("{key}:{}", text(value)?)))
            .collect(),
        _ => Ok(Vec::new()),
    }
}

fn length(len: usize) -> Value {
    Value::Int(i64::try_from(len).unwrap_or(i64::MAX))
}

/// Implements SwarmKit's `join`, which takes the separator first, unlike the Docker CLI's.
fn join(values: &[Value]) -> EvalResult<Value> {
    let texts = string_arguments("join", values)?;
    let Some((separator, parts)) = texts.split_first() else {
        return invalid("join needs a separator");
    };
    check_size(parts.iter().map(|part| part.len() + separator.len()).sum())?;
    Ok(Value::Str(parts.join(separator)))
}

/// Joins the arguments with spaces. `print`, unlike `println`, omits the space next to a string.
fn print(values: &[Value], is_println: bool) -> EvalResult<Value> {
    let mut text = String::new();
    for (index, value) in values.iter().enumerate() {
        let is_str = |value: &Value| matches!(value, Value::Str(_));
        if index > 0 && (is_println || !(is_str(&values[index - 1]) || is_str(value))) {
            text.push(' ');
        }
        text.push_str(&format_value(value)?);
        check_size(text.len())?;
    }
    if is_println {
        text.push('\n');
    }
    Ok(Value::Str(text))
}

fn equal(left: &Value, right: &Value) -> EvalResult<bool> {
    match (left, right) {
        (Value::Str(_), Value::Str(_))
        | (Value::Int(_), Value::Int(_))
        | (Value::Bool(_), Value::Bool(_)) => Ok(left == right),
        (Value::Map(_) | Value::Struct(_) | Value::Nil, _)
        | (_, Value::Map(_) | Value::Struct(_) | Value::Nil) => Err(EvalError::Unsupported),
        _ => invalid("incompatible types for comparison"),
    }
}

fn less(left: &Value, right: &Value) -> EvalResult<bool> {
    match (left, right) {
        (Value::Str(left), Value::Str(right)) => Ok(left < right),
        (Value::Int(left), Value::Int(right)) => Ok(left < right),
        (Value::Str(_) | Value::Int(_), Value::Str(_) | Value::Int(_)) => {
            invalid("incompatible types for comparison")
        }
        _ => invalid("invalid type for comparison"),
    }
}

fn is_true(value: &Value) -> bool {
    match value {
        Value::Nil => false,
        Value::Bool(value) => *value,
        Value::Int(value) => *value != 0,
        Value::Str(text) => !text.is_empty(),
        Value::Map(map) => !map.is_empty(),
        Value::Struct(_) => true,
        Value::Json(Json::Array(list)) => !list.is_empty(),
        Value::Json(json) => !json.is_null(),
    }
}

fn format_value(value: &Value) -> EvalResult<String> {
    match value {
        Value::Str(text) => Ok(text.clone()),
        Value::Int(value) => Ok(value.to_string()),
        Value::Bool(value) => Ok(value.to_string()),
        Value::Map(map) => {
            let entries: Vec<String> = map.iter().map(|(k, v)| format!("{k}:{v}")).collect();
            Ok(format!("map[{}]", entries.join(" ")))
        }
        Value::Json(Json::Null) => Ok("<no value>".into()),
        Value::Json(list @ Json::Array(_)) => Ok(format!("[{}]", format_elements(list)?.join(" "))),
        Value::Json(map @ Json::Object(_)) => {
            Ok(format!("map[{}]", format_elements(map)?.join(" ")))
        }
        Value::Json(number) => Ok(number.to_string()),
        Value::Struct(_) | Value::Nil => Err(EvalError::Unsupported),
    }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Nil => "nil value",
        Value::Bool(_) => "boolean",
        Value::Int(_) => "number",
        Value::Str(_) => "string",
        Value::Map(_) => "map",
        Value::Json(_) => "JSON value",
        Value::Struct(StructKind::Root) => "context",
        Value::Struct(StructKind::Service) => "service",
        Value::Struct(StructKind::Node) => "node",
        Value::Struct(StructKind::Platform) => "platform",
        Value::Struct(StructKind::Task) => "task",
    }
}
