//! Template evaluation. As in Go, `dot` is the value of `.`, which `with` and `range` rebind.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value as Json;

use super::lex::{LEFT_DELIMITER, TemplateError};
use super::parse::{Branch, NESTING_MAX, Node, Operand, Pipeline, Template, Term, parse};

/// Work budget per expander, in bytes: each byte produced costs one, and each evaluation step costs
/// [`STEP_WORK`]. Far more than any real spec needs, yet well under a second of CPU time.
const WORK_MAX: usize = 32 * 1_048_576;

/// Fixed cost of evaluating a syntax tree node or argument.
const STEP_WORK: usize = 64;

/// Maximum size of one expansion. A larger spec field would not fit in a raft log entry.
pub(super) const EXPANDED_BYTES_MAX: usize = 1_048_576;

/// The values available to a template.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Context {
    pub service_id: String,
    pub service_name: String,
    pub service_labels: BTreeMap<String, String>,
    pub node_id: String,
    pub node_hostname: String,
    pub node_os: String,
    pub node_architecture: String,
    pub task_id: String,
    /// Name of the task (see [`crate::api::naming::task_name`]).
    pub task_name: String,
    /// Slot as a decimal number, or the node's ID for a task without a slot.
    pub task_slot: String,
}

impl Context {
    /// Creates a context for validation: the service's name and labels, and placeholders otherwise.
    pub(crate) fn placeholder(
        service_name: impl Into<String>,
        service_labels: BTreeMap<String, String>,
    ) -> Context {
        Context {
            service_id: "serviceid".into(),
            service_name: service_name.into(),
            service_labels,
            node_id: "nodeid".into(),
            node_hostname: "nodeHostname".into(),
            node_os: "os".into(),
            node_architecture: "architecture".into(),
            task_id: String::new(),
            task_name: "taskname".into(),
            task_slot: "1".into(),
        }
    }
}

/// A template expander with a fixed context and work budget.
pub(crate) struct Expander<'a> {
    context: &'a Context,
    /// The context's service labels, shared so that evaluation does not copy them.
    labels: Arc<BTreeMap<String, String>>,
    /// The size of `labels` when printed.
    label_bytes: usize,
    /// The unspent part of [`WORK_MAX`].
    work_left: usize,
}

impl<'a> Expander<'a> {
    pub(crate) fn new(context: &'a Context) -> Expander<'a> {
        let labels = context.service_labels.iter();
        Expander {
            context,
            label_bytes: labels.map(|(key, value)| key.len() + value.len() + 2).sum(),
            labels: Arc::new(context.service_labels.clone()),
            work_left: WORK_MAX,
        }
    }

    /// Lowers the work budget to `bytes`.
    pub(crate) fn with_budget(mut self, bytes: usize) -> Expander<'a> {
        self.work_left = self.work_left.min(bytes);
        self
    }

    /// Returns true if the work budget is used up.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.work_left == 0
    }

    /// Expands a template. Returns `None` if it is within the limits, but its output is unknown.
    pub(crate) fn expand(&mut self, text: &str) -> Result<Option<String>, TemplateError> {
        if !text.contains(LEFT_DELIMITER) {
            return Ok(Some(text.to_owned()));
        }

        // Parsing is work too, even of a branch that is never taken.
        self.work_left = self.work_left.saturating_sub(text.len());
        if self.is_exhausted() {
            return Err(TemplateError(excess_work_reason()));
        }
        let template = parse(text, &[])?;
        run(&template, self, None)
    }
}

/// The name under which an Engine parses a template, and by which it can call itself.
const ROOT_NAME: &str = "expansion";
/// The most that a number or a boolean prints.
const SCALAR_BYTES: usize = 64;
/// The most that a struct prints, besides the service's labels.
const STRUCT_BYTES: usize = 1024;
/// The maximum size of one byte after quoting or escaping.
const ESCAPED_BYTES: usize = 6;

enum EvalError {
    /// An error that Go reports too.
    Invalid(String),
    /// A limit on work or size is exceeded, or may be.
    Excessive(String),
}

/// The way in which a list of nodes has ended.
#[derive(Clone, Copy, PartialEq)]
enum Flow {
    Finished,
    Break,
    Continue,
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
    /// A value that is not computed, and prints at most this many bytes.
    Unknown(usize),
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
/// context. Returns `None` if the output depends on a [`Value::Unknown`].
pub(super) fn run(
    template: &Template,
    expander: &mut Expander<'_>,
    document: Option<&Json>,
) -> Result<Option<String>, TemplateError> {
    let root = document.map_or(Value::Struct(StructKind::Root), Value::from);
    let mut evaluation = Evaluation {
        template,
        expander,
        variables: vec![(String::new(), root.clone())],
        depth: 0,
        output: Some(String::new()),
        output_bytes: 0,
    };

    let root_definition = template.definitions.get(ROOT_NAME);
    for nodes in root_definition.into_iter().chain([&template.nodes]) {
        if let Err(EvalError::Invalid(reason) | EvalError::Excessive(reason)) =
            evaluation.eval_nodes(nodes, &root)
        {
            return Err(TemplateError(reason));
        }
    }
    Ok(evaluation.output)
}

fn excess_work_reason() -> String {
    format!("the templates of one spec need more than {WORK_MAX} bytes of work")
}

fn excessive<T>(reason: impl Into<String>) -> EvalResult<T> {
    Err(EvalError::Excessive(reason.into()))
}

fn invalid<T>(reason: impl Into<String>) -> EvalResult<T> {
    Err(EvalError::Invalid(reason.into()))
}

/// Rejects an output or intermediate string of more than [`EXPANDED_BYTES_MAX`] bytes.
fn check_size(bytes: usize) -> EvalResult<()> {
    if bytes > EXPANDED_BYTES_MAX {
        return excessive(format!("expands to more than {EXPANDED_BYTES_MAX} bytes"));
    }
    Ok(())
}

struct Evaluation<'e, 'c> {
    template: &'e Template,
    expander: &'e mut Expander<'c>,
    /// Variables in scope, innermost last; the root variable `$` has an empty name.
    variables: Vec<(String, Value)>,
    /// Number of enclosing blocks and template calls.
    depth: usize,
    /// `None` once it depends on an unknown value.
    output: Option<String>,
    /// An upper bound on the size of the output.
    output_bytes: usize,
}

impl Evaluation<'_, '_> {
    fn eval_nodes(&mut self, nodes: &[Node], dot: &Value) -> EvalResult<Flow> {
        if self.depth > NESTING_MAX {
            return excessive(format!("nested deeper than {NESTING_MAX} levels"));
        }

        let outer_variable_count = self.variables.len();
        self.depth += 1;
        let mut results = nodes.iter().map(|node| self.eval_node(node, dot));
        let early_end = results.find(|result| !matches!(result, Ok(Flow::Finished)));
        self.depth -= 1;
        self.variables.truncate(outer_variable_count);
        early_end.unwrap_or(Ok(Flow::Finished))
    }

    fn eval_node(&mut self, node: &Node, dot: &Value) -> EvalResult<Flow> {
        self.charge(STEP_WORK)?;
        match node {
            Node::Text(text) => self.write(&Value::Str(text.clone()))?,
            Node::Action(pipeline) => {
                let value = self.eval_pipeline(pipeline, dot)?;
                if pipeline.variables.is_empty() {
                    self.write(&value)?;
                }
            }
            Node::Call(name, argument) => self.eval_call(name, argument.as_ref(), dot)?,
            Node::Break => return Ok(Flow::Break),
            Node::Continue => return Ok(Flow::Continue),
            Node::If(branch) | Node::With(branch) | Node::Range(branch) => {
                let outer_variable_count = self.variables.len();
                let value = self.eval_pipeline(&branch.pipeline, dot)?;
                let flow = match node {
                    Node::If(_) => self.eval_branch(branch, &value, dot, dot),
                    Node::With(_) => self.eval_branch(branch, &value, &value, dot),
                    _ => self.eval_range(branch, &value, dot),
                };
                self.variables.truncate(outer_variable_count);
                return flow;
            }
        }
        Ok(Flow::Finished)
    }

    fn eval_call(
        &mut self,
        name: &str,
        argument: Option<&Pipeline>,
        dot: &Value,
    ) -> EvalResult<()> {
        if name == ROOT_NAME {
            return excessive("the template calls itself");
        }
        let template = self.template;
        let Some(body) = template.definitions.get(name) else {
            return invalid(format!("template {name:?} not defined"));
        };
        let dot = match argument {
            Some(pipeline) => self.eval_pipeline(pipeline, dot)?,
            None => Value::Nil,
        };

        // A called template sees none of the caller's variables.
        let variables = vec![(String::new(), dot.clone())];
        let outer_variables = std::mem::replace(&mut self.variables, variables);
        let result = self.eval_nodes(body, &dot);
        self.variables = outer_variables;
        result.map(drop)
    }

    /// Deducts `bytes` from the expander's work budget ([`WORK_MAX`]), or fails if it is used up.
    fn charge(&mut self, bytes: usize) -> EvalResult<()> {
        let Some(work_left) = self.expander.work_left.checked_sub(bytes) else {
            self.expander.work_left = 0;
            return excessive(excess_work_reason());
        };
        self.expander.work_left = work_left;
        Ok(())
    }

    fn write(&mut self, value: &Value) -> EvalResult<()> {
        let bytes = if is_printable(value) {
            let text = format_value(value);
            if let Some(output) = &mut self.output {
                output.push_str(&text);
            }
            text.len()
        } else {
            self.output = None;
            self.printed_bytes(value)
        };

        self.output_bytes += bytes;
        check_size(self.output_bytes)?;
        self.charge(bytes)
    }

    /// Returns an upper bound on the size of a value when printed.
    fn printed_bytes(&self, value: &Value) -> usize {
        match value {
            Value::Unknown(bytes) => *bytes,
            Value::Str(text) => text.len(),
            Value::Map(_) | Value::Struct(_) => STRUCT_BYTES + self.expander.label_bytes,
            Value::Json(_) => format_value(value).len(),
            Value::Nil | Value::Bool(_) | Value::Int(_) => SCALAR_BYTES,
        }
    }

    /// Evaluates the bodies of an `if` or a `with`. An unknown condition costs as much as both.
    fn eval_branch(
        &mut self,
        branch: &Branch,
        condition: &Value,
        then_dot: &Value,
        dot: &Value,
    ) -> EvalResult<Flow> {
        match truth(condition) {
            Some(true) => self.eval_nodes(&branch.then, then_dot),
            Some(false) => self.eval_nodes(&branch.otherwise, dot),
            None => {
                self.eval_perhaps(&branch.then, then_dot)?;
                self.eval_perhaps(&branch.otherwise, dot)?;
                Ok(Flow::Finished)
            }
        }
    }

    /// Charges for nodes that an Engine may or may not evaluate. Their errors do not count, and the
    /// variables that they assign become unknown.
    fn eval_perhaps(&mut self, nodes: &[Node], dot: &Value) -> EvalResult<()> {
        self.output = None;
        let before = self.variables.clone();
        if let Err(EvalError::Excessive(reason)) = self.eval_nodes(nodes, dot) {
            return excessive(reason);
        }

        let mut after = std::mem::take(&mut self.variables);
        for ((_, old), (_, new)) in before.iter().zip(&mut after) {
            let bytes = self.printed_bytes(old).max(self.printed_bytes(new));
            self.charge(STEP_WORK + bytes)?;
            if old != new {
                *new = Value::Unknown(bytes);
            }
        }
        self.variables = after;
        Ok(())
    }

    fn eval_range(&mut self, branch: &Branch, over: &Value, dot: &Value) -> EvalResult<Flow> {
        // Turn the operand into key-value pairs. A list's keys are its indexes, and an integer
        // counts up from 0.
        let text = |text: &String| Value::Str(text.clone());
        let entries: Box<dyn Iterator<Item = (Value, Value)> + '_> = match over {
            Value::Map(map) => {
                self.charge(self.expander.label_bytes)?;
                Box::new(map.iter().map(|(k, v)| (text(k), text(v))))
            }
            Value::Json(Json::Object(map)) => {
                Box::new(map.iter().map(|(k, v)| (text(k), Value::from(v))))
            }
            Value::Json(Json::Array(list)) => {
                Box::new((0..).map(Value::Int).zip(list.iter().map(Value::from)))
            }
            Value::Json(Json::Null) | Value::Nil => Box::new(std::iter::empty()),
            Value::Int(count) => Box::new((0..*count).map(|n| (Value::Int(n), Value::Int(n)))),
            Value::Unknown(_) => return excessive("cannot tell how often a range repeats"),
            other => return invalid(format!("range can't iterate over a {}", type_name(other))),
        };

        // The `else` branch runs only if there are no entries.
        let mut entries = entries.peekable();
        if entries.peek().is_none() {
            return self.eval_nodes(&branch.otherwise, dot);
        }

        for (key, value) in entries {
            self.charge(STEP_WORK)?;
            // `range $v := ...` binds the value, and `range $k, $v := ...` also the key.
            if let [key_name, _] = &branch.pipeline.variables[..] {
                self.set_variable(key_name, key);
            }
            if let Some(value_name) = branch.pipeline.variables.last() {
                self.set_variable(value_name, value.clone());
            }
            if self.eval_nodes(&branch.then, &value)? == Flow::Break {
                break;
            }
        }
        Ok(Flow::Finished)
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
            return invalid("empty command");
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
            Term::OtherConstant => Value::Unknown(SCALAR_BYTES),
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
        if let Value::Str(_) | Value::Unknown(_) = &value {
            self.charge(self.printed_bytes(&value))?;
        }
        Ok(value)
    }

    /// Evaluates `.field` on a value. Any field of an unknown value is unknown too.
    fn eval_field(&self, value: &Value, field: &str) -> EvalResult<Value> {
        let context = self.expander.context;
        let text = |text: &String| Ok(Value::Str(text.clone()));
        match (value, field) {
            (Value::Unknown(_), _) => Ok(value.clone()),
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
        self.charge(STEP_WORK)?;
        if matches!(name, "and" | "or") {
            return self.short_circuit(name == "and", arguments, dot, piped);
        }

        let mut values = Vec::with_capacity(arguments.len() + 1);
        for argument in arguments {
            values.push(self.eval_operand(argument, dot)?);
        }
        values.extend(piped);

        let Some(bytes) = self.unknown_result_bytes(name, &values) else {
            return call_builtin(name, &values);
        };
        check_size(bytes)?;
        Ok(Value::Unknown(bytes))
    }

    /// Returns an upper bound on the size of a call's result, unless [`call_builtin`] computes it.
    fn unknown_result_bytes(&self, name: &str, values: &[Value]) -> Option<usize> {
        let sizes = || values.iter().map(|value| self.printed_bytes(value) + 1);
        let total = || sizes().fold(0, usize::saturating_add);
        let has_unknown = values
            .iter()
            .any(|value| matches!(value, Value::Unknown(_)));
        let is_computable = values.iter().all(is_printable);

        match (name, values) {
            ("printf", [Value::Str(format), arguments @ ..]) => {
                Some(self.printf_bytes(format, arguments))
            }
            // An unknown format may ask for any width.
            ("printf", [Value::Unknown(_), ..]) => Some(usize::MAX),
            ("html" | "js" | "urlquery", _) => Some(total().saturating_mul(ESCAPED_BYTES)),
            ("slice", [text, ..]) => Some(self.printed_bytes(text)),
            ("index", [Value::Str(_), _]) => Some(SCALAR_BYTES),
            ("eq" | "ne", _) if !is_computable => Some(SCALAR_BYTES),
            ("print" | "println" | "json", _) if !is_computable => Some(total()),
            ("join", [separator, ..]) if has_unknown => {
                let separators = self.printed_bytes(separator).saturating_mul(values.len());
                Some(total().saturating_add(separators))
            }
            _ => has_unknown.then(total),
        }
    }

    /// Returns an upper bound on the size of a result of `printf`.
    fn printf_bytes(&self, format: &str, arguments: &[Value]) -> usize {
        let mut argument_bytes = SCALAR_BYTES;
        // A width applies to each element of a map or struct, and `*` takes it from an argument.
        let mut elements = 1;
        let mut star_width: usize = 0;
        for argument in arguments {
            argument_bytes += self.printed_bytes(argument);
            match argument {
                Value::Map(_) | Value::Struct(_) => elements = self.printed_bytes(argument),
                Value::Int(width) => star_width = star_width.max(width.unsigned_abs() as usize),
                Value::Unknown(_) => star_width = usize::MAX,
                _ => {}
            }
        }

        // Add each directive's padding, taking every number among its flags for a width.
        let mut bytes = format.len() + argument_bytes;
        for directive in format.split('%').skip(1) {
            let flags = directive
                .split(char::is_alphabetic)
                .next()
                .unwrap_or_default();
            let numbers = flags.split(|c: char| !c.is_ascii_digit());
            let widths = numbers.filter_map(|number| number.parse::<usize>().ok());
            let stars = flags.matches('*').map(|_| star_width);
            let padding = widths.chain(stars).fold(0, usize::saturating_add);
            bytes = bytes.saturating_add(padding.saturating_mul(elements));
            // Only a directive with an index, or a quoting one, adds to its argument's size.
            if !directive.starts_with(['s', 'd', 'v']) {
                bytes = bytes.saturating_add(argument_bytes.saturating_mul(ESCAPED_BYTES));
            }
        }
        bytes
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
        // The size of the largest unknown argument, any of which may be the result.
        let mut unknown_bytes: Option<usize> = None;
        let mut deciding = None;
        for argument in arguments {
            let value = self.eval_operand(argument, dot)?;
            match truth(&value) {
                Some(is_true) if is_true != is_and => {
                    deciding = Some(value);
                    break;
                }
                Some(_) => {}
                None => unknown_bytes = unknown_bytes.max(Some(self.printed_bytes(&value))),
            }
            last = Some(value);
        }

        // A piped value counts as the last argument. If an earlier one was unknown, so is the
        // result.
        match (deciding.or(piped).or(last), unknown_bytes) {
            (Some(value), None) => Ok(value),
            (Some(value), Some(bytes)) => Ok(Value::Unknown(self.printed_bytes(&value).max(bytes))),
            (None, _) => invalid("wrong number of arguments: want at least 1, got 0"),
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
        ("json", [other]) => Ok(Value::Str(format_value(other))),
        ("lower", [Value::Str(text)]) => Ok(Value::Str(text.to_lowercase())),
        ("upper", [Value::Str(text)]) => Ok(Value::Str(text.to_uppercase())),
        ("len", [Value::Json(json)]) => Ok(length(format_elements(json).len())),
        ("join", [Value::Json(json), Value::Str(separator)]) => {
            Ok(Value::Str(format_elements(json).join(separator)))
        }
        ("index", [Value::Json(json), Value::Str(key)]) => Ok(Value::from(&json[key])),
        ("index", [Value::Json(json), Value::Int(index)]) => {
            Ok(Value::from(&json[*index as usize]))
        }
        ("not", [value]) => Ok(Value::Bool(truth(value) == Some(false))),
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
        _ => invalid(format!("wrong arguments for {name}")),
    }
}

/// Formats each element of an array, or each member of an object as `key:value`.
fn format_elements(json: &Json) -> Vec<String> {
    let text = |value: &Json| format_value(&value.into());
    match json {
        Json::Array(list) => list.iter().map(text).collect(),
        Json::Object(map) => map
            .iter()
            .map(|(key, value)| format!("{key}:{}", text(value)))
            .collect(),
        _ => Vec::new(),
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
        text.push_str(&format_value(value));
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

/// Returns whether a value counts as true, if that is known.
fn truth(value: &Value) -> Option<bool> {
    Some(match value {
        Value::Unknown(_) => return None,
        Value::Nil => false,
        Value::Bool(value) => *value,
        Value::Int(value) => *value != 0,
        Value::Str(text) => !text.is_empty(),
        Value::Map(map) => !map.is_empty(),
        Value::Struct(_) => true,
        Value::Json(Json::Array(list)) => !list.is_empty(),
        Value::Json(json) => !json.is_null(),
    })
}

/// Returns whether [`format_value`] prints a value as Go does.
fn is_printable(value: &Value) -> bool {
    !matches!(value, Value::Struct(_) | Value::Nil | Value::Unknown(_))
}

fn format_value(value: &Value) -> String {
    match value {
        Value::Str(text) => text.clone(),
        Value::Int(value) => value.to_string(),
        Value::Bool(value) => value.to_string(),
        Value::Map(map) => {
            let entries: Vec<String> = map.iter().map(|(k, v)| format!("{k}:{v}")).collect();
            format!("map[{}]", entries.join(" "))
        }
        Value::Json(Json::Null) | Value::Struct(_) | Value::Nil | Value::Unknown(_) => {
            "<no value>".into()
        }
        Value::Json(list @ Json::Array(_)) => format!("[{}]", format_elements(list).join(" ")),
        Value::Json(map @ Json::Object(_)) => format!("map[{}]", format_elements(map).join(" ")),
        Value::Json(number) => number.to_string(),
    }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Nil => "nil value",
        Value::Unknown(_) => "value",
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
