//! The template parser. Reports static errors: unknown functions and variables, misplaced keywords
//! and incomplete actions.

use std::collections::BTreeMap;

use super::lex::{self, Piece, TemplateError, Token};

/// Maximum nesting depth of blocks and parentheses.
pub(super) const NESTING_MAX: usize = 64;

/// Maximum number of variables in scope. Lookup is linear.
const VARIABLES_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Node {
    Text(String),
    /// A pipeline in `{{ }}`, whose result is printed unless it is assigned to a variable.
    Action(Pipeline),
    If(Branch),
    With(Branch),
    Range(Branch),
    Break,
    Continue,
    /// A `template` or `block` action: the name of a definition, and its value of `.`.
    Call(String, Option<Pipeline>),
}

/// A parsed template.
pub(super) struct Template {
    pub nodes: Vec<Node>,
    /// The bodies of its `define` and `block` actions, by name.
    pub definitions: BTreeMap<String, Vec<Node>>,
}

/// The condition and bodies of an `if`, `with` or `range`.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Branch {
    pub pipeline: Pipeline,
    pub then: Vec<Node>,
    pub otherwise: Vec<Node>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Pipeline {
    /// Variables that receive the result: at most one, or two in a `range`.
    pub variables: Vec<String>,
    /// True for a declaration (`:=`), false for an assignment (`=`).
    pub declares: bool,
    /// The stages between `|` signs, at least one. Each is either a single value or a function
    /// with its arguments. A function also gets the previous stage's result as its last argument.
    pub commands: Vec<Vec<Operand>>,
}

/// A term followed by a chain of field accesses.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Operand {
    pub term: Term,
    pub fields: Vec<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Term {
    Dot,
    Variable(String),
    Function(String),
    Str(String),
    Int(i64),
    Bool(bool),
    Nil,
    /// A floating-point, imaginary or character constant.
    OtherConstant,
    Nested(Box<Pipeline>),
}

/// Built-in functions.
const FUNCTIONS: [&str; 20] = [
    "and", "call", "eq", "ge", "gt", "html", "index", "join", "js", "le", "len", "lt", "ne", "not",
    "or", "print", "printf", "println", "slice", "urlquery",
];

const KEYWORDS: [&str; 10] = [
    "block", "break", "continue", "define", "else", "end", "if", "range", "template", "with",
];

/// Parses a template, which may call `custom_functions` as well as the built-ins.
pub(super) fn parse(template: &str, custom_functions: &[&str]) -> Result<Template, TemplateError> {
    let mut parser = Parser {
        custom_functions,
        pieces: lex::split(template)?.into_iter(),
        variables: vec![String::new()],
        definitions: BTreeMap::new(),
        range_depth: 0,
        depth: 0,
    };
    match parser.node_list()? {
        (nodes, Terminator::EndOfInput) => Ok(Template {
            nodes,
            definitions: parser.definitions,
        }),
        (_, Terminator::End) => Err(error("unexpected {{end}}")),
        (_, Terminator::Else(_)) => Err(error("unexpected {{else}}")),
    }
}

fn error(reason: impl Into<String>) -> TemplateError {
    TemplateError(reason.into())
}

struct Parser<'m> {
    custom_functions: &'m [&'m str],
    pieces: std::vec::IntoIter<Piece>,
    /// Names of the variables in scope, the root variable `$` (empty name) first.
    variables: Vec<String>,
    definitions: BTreeMap<String, Vec<Node>>,
    /// Number of enclosing `range` blocks.
    range_depth: usize,
    /// Number of enclosing blocks and parentheses.
    depth: usize,
}

/// The construct that ends a list of nodes.
enum Terminator {
    EndOfInput,
    End,
    /// `else`, with the rest of an `else if` or `else with`.
    Else(Vec<Token>),
}

impl Parser<'_> {
    /// Parses nodes up to `end`, `else` or the end of the input, and returns which of those it was.
    fn node_list(&mut self) -> Result<(Vec<Node>, Terminator), TemplateError> {
        let mut nodes = Vec::new();
        while let Some(piece) = self.pieces.next() {
            let tokens = match piece {
                Piece::Text(text) => {
                    nodes.push(Node::Text(text));
                    continue;
                }
                Piece::Action(tokens) => tokens,
            };

            let mut action = Action::new(tokens);
            match action.keyword() {
                Some("end") => {
                    action.skip();
                    action.expect_finished("end")?;
                    return Ok((nodes, Terminator::End));
                }
                Some("else") => {
                    action.skip();
                    return Ok((nodes, Terminator::Else(action.rest())));
                }
                Some("define") => {
                    action.skip();
                    let name = action.expect_name("define")?;
                    action.expect_finished("define")?;
                    self.definition("define", name)?;
                }
                _ => nodes.push(self.action(action)?),
            }
        }
        Ok((nodes, Terminator::EndOfInput))
    }

    fn action(&mut self, mut action: Action) -> Result<Node, TemplateError> {
        let Some(keyword) = action.keyword().map(str::to_owned) else {
            return Ok(Node::Action(self.pipeline(&mut action, "command")?));
        };
        action.skip();
        match keyword.as_str() {
            "if" | "with" | "range" => self.branch(&keyword, action),
            "break" | "continue" if self.range_depth == 0 => {
                Err(error(format!("{{{{{keyword}}}}} outside {{{{range}}}}")))
            }
            "break" => action.expect_finished(&keyword).map(|()| Node::Break),
            "continue" => action.expect_finished(&keyword).map(|()| Node::Continue),
            _ => self.call(&keyword, action),
        }
    }

    /// Parses `template` or `block`.
    fn call(&mut self, keyword: &str, mut action: Action) -> Result<Node, TemplateError> {
        let name = action.expect_name(keyword)?;
        if keyword == "template" && action.is_finished() {
            return Ok(Node::Call(name, None));
        }
        let argument = self.pipeline(&mut action, keyword)?;
        if keyword == "block" {
            self.definition(keyword, name.clone())?;
        }
        Ok(Node::Call(name, Some(argument)))
    }

    /// Parses the body of `define` or `block`, which sees no outer variable or loop.
    fn definition(&mut self, keyword: &str, name: String) -> Result<(), TemplateError> {
        self.enter_nested()?;
        let outer_variables = std::mem::replace(&mut self.variables, vec![String::new()]);
        let outer_range_depth = std::mem::take(&mut self.range_depth);
        let (body, end) = self.node_list()?;
        self.variables = outer_variables;
        self.range_depth = outer_range_depth;
        self.depth -= 1;

        match end {
            Terminator::End => {
                // Go allows several definitions of a name if all but one are empty.
                self.definitions.entry(name).or_default().extend(body);
                Ok(())
            }
            Terminator::EndOfInput => Err(error(format!("unclosed {{{{{keyword}}}}}"))),
            Terminator::Else(_) => Err(error("unexpected {{else}}")),
        }
    }

    fn branch(&mut self, keyword: &str, mut action: Action) -> Result<Node, TemplateError> {
        self.enter_nested()?;
        let outer_variable_count = self.variables.len();
        let pipeline = self.pipeline(&mut action, keyword)?;

        self.range_depth += usize::from(keyword == "range");
        let (then, end) = self.node_list()?;
        self.range_depth -= usize::from(keyword == "range");
        let otherwise = match end {
            Terminator::End => Vec::new(),
            Terminator::Else(rest) => self.else_branch(keyword, rest)?,
            Terminator::EndOfInput => return Err(error(format!("unclosed {{{{{keyword}}}}}"))),
        };
        self.variables.truncate(outer_variable_count);
        self.depth -= 1;

        let branch = Branch {
            pipeline,
            then,
            otherwise,
        };
        Ok(match keyword {
            "if" => Node::If(branch),
            "with" => Node::With(branch),
            _ => Node::Range(branch),
        })
    }

    /// Parses an `else` branch. In `else if`, the chained branch consumes the closing `end`.
    fn else_branch(&mut self, keyword: &str, rest: Vec<Token>) -> Result<Vec<Node>, TemplateError> {
        let mut action = Action::new(rest);
        if action.keyword() == Some(keyword) && keyword != "range" {
            action.skip();
            return Ok(vec![self.branch(keyword, action)?]);
        }
        action.expect_finished("else")?;
        match self.node_list()? {
            (nodes, Terminator::End) => Ok(nodes),
            (_, Terminator::Else(_)) => Err(error("expected {{end}}, found {{else}}")),
            (_, Terminator::EndOfInput) => Err(error(format!("unclosed {{{{{keyword}}}}}"))),
        }
    }

    fn enter_nested(&mut self) -> Result<(), TemplateError> {
        self.depth += 1;
        if self.depth > NESTING_MAX {
            return Err(error(format!("nested deeper than {NESTING_MAX} levels")));
        }
        Ok(())
    }

    /// Parses a pipeline up to the end of the action or a closing parenthesis. `context` names the
    /// enclosing construct: a keyword, `command` or `parenthesis`.
    fn pipeline(&mut self, action: &mut Action, context: &str) -> Result<Pipeline, TemplateError> {
        let (variables, declares) = action.declarations(context == "range")?;
        if !declares {
            variables
                .iter()
                .try_for_each(|name| self.check_defined(name))?;
        }

        let mut commands = Vec::new();
        loop {
            let command = self.command(action)?;
            if command.is_empty() {
                return Err(error(format!("missing value for {context}")));
            }
            commands.push(command);
            if !action.consume(&Token::Pipe) {
                break;
            }
        }
        if context != "parenthesis" {
            action.expect_finished(context)?;
        }
        check_commands(&commands)?;

        // New variables come into scope only after the pipeline that gives their value.
        if declares {
            self.variables.extend(variables.iter().cloned());
            if self.variables.len() > VARIABLES_MAX {
                return Err(error(format!("more than {VARIABLES_MAX} variables")));
            }
        }
        Ok(Pipeline {
            variables,
            declares,
            commands,
        })
    }

    fn check_defined(&self, name: &str) -> Result<(), TemplateError> {
        if self.variables.iter().any(|variable| variable == name) {
            return Ok(());
        }
        Err(error(format!("undefined variable \"${name}\"")))
    }

    /// Parses space-separated operands up to a pipe or the end of the pipeline.
    fn command(&mut self, action: &mut Action) -> Result<Vec<Operand>, TemplateError> {
        let mut operands = Vec::new();
        loop {
            action.skip_spaces();
            let Some(term) = self.term(action)? else {
                return Ok(operands);
            };

            let mut fields = Vec::new();
            while let Some(Token::Field(name)) = action.peek() {
                fields.push(name.clone());
                action.skip();
            }
            if !fields.is_empty() && term.is_constant() {
                return Err(error("unexpected . after a constant"));
            }
            operands.push(Operand { term, fields });

            if !matches!(
                action.peek(),
                None | Some(Token::Space | Token::Pipe | Token::RightParen)
            ) {
                return Err(error("unexpected token in operand"));
            }
        }
    }

    /// Parses the leading term of an operand, if there is one.
    fn term(&mut self, action: &mut Action) -> Result<Option<Term>, TemplateError> {
        let term = match action.peek() {
            Some(Token::Dot) => Term::Dot,
            // `.Name` is a field of `.`, so leave the token for the caller's field chain.
            Some(Token::Field(_)) => return Ok(Some(Term::Dot)),
            Some(Token::Variable(name)) => {
                self.check_defined(name)?;
                Term::Variable(name.clone())
            }
            Some(Token::Str(value)) => Term::Str(value.clone()),
            Some(Token::Int(value)) => Term::Int(*value),
            Some(Token::OtherConstant) => Term::OtherConstant,
            Some(Token::Word(word)) => match word.as_str() {
                "true" => Term::Bool(true),
                "false" => Term::Bool(false),
                "nil" => Term::Nil,
                name if FUNCTIONS.contains(&name) || self.custom_functions.contains(&name) => {
                    Term::Function(name.to_owned())
                }
                name => return Err(error(format!("function {name:?} not defined"))),
            },
            Some(Token::LeftParen) => {
                action.skip();
                return self.parenthesized(action).map(Some);
            }
            _ => return Ok(None),
        };

        // The token was only peeked at so far.
        action.skip();
        Ok(Some(term))
    }

    fn parenthesized(&mut self, action: &mut Action) -> Result<Term, TemplateError> {
        self.enter_nested()?;
        let pipeline = self.pipeline(action, "parenthesis")?;
        self.depth -= 1;
        if !action.consume(&Token::RightParen) {
            return Err(error("unclosed left paren"));
        }
        Ok(Term::Nested(Box::new(pipeline)))
    }
}

impl Term {
    fn is_constant(&self) -> bool {
        matches!(
            self,
            Term::Str(_) | Term::Int(_) | Term::Bool(_) | Term::Nil | Term::OtherConstant
        )
    }
}

/// Rejects a pipeline stage that starts with `nil` or, unless it is the first, with any constant.
fn check_commands(commands: &[Vec<Operand>]) -> Result<(), TemplateError> {
    for (stage, command) in commands.iter().enumerate() {
        let Some(first) = command.first() else {
            continue;
        };
        if stage > 0 && first.term.is_constant() {
            return Err(error(format!(
                "non executable command in pipeline stage {}",
                stage + 1
            )));
        }
        if first.term == Term::Nil {
            return Err(error("nil is not a command"));
        }
    }
    Ok(())
}

/// A cursor over the tokens of one action.
struct Action {
    tokens: Vec<Token>,
    pos: usize,
}

impl Action {
    fn new(tokens: Vec<Token>) -> Action {
        let mut action = Action { tokens, pos: 0 };
        action.skip_spaces();
        action
    }

    fn peek(&self) -> Option<&Token> {
        self.tokens.get(self.pos)
    }

    fn skip(&mut self) {
        self.pos += 1;
    }

    fn skip_spaces(&mut self) {
        while self.peek() == Some(&Token::Space) {
            self.skip();
        }
    }

    /// Skips whitespace, then consumes `token` if it is next.
    fn consume(&mut self, token: &Token) -> bool {
        self.skip_spaces();
        let is_next = self.peek() == Some(token);
        self.pos += usize::from(is_next);
        is_next
    }

    fn keyword(&self) -> Option<&str> {
        match self.peek() {
            Some(Token::Word(word)) if KEYWORDS.contains(&word.as_str()) => Some(word),
            _ => None,
        }
    }

    fn rest(mut self) -> Vec<Token> {
        self.tokens.split_off(self.pos.min(self.tokens.len()))
    }

    fn is_finished(&mut self) -> bool {
        self.skip_spaces();
        self.peek().is_none()
    }

    fn expect_finished(&mut self, context: &str) -> Result<(), TemplateError> {
        if self.is_finished() {
            return Ok(());
        }
        Err(error(format!("unexpected token in {context}")))
    }

    /// Consumes the quoted name after `template`, `define` or `block`.
    fn expect_name(&mut self, keyword: &str) -> Result<String, TemplateError> {
        self.skip_spaces();
        match self.peek() {
            Some(Token::Str(name)) => {
                let name = name.clone();
                self.skip();
                Ok(name)
            }
            _ => Err(error(format!("expected a quoted name after {keyword}"))),
        }
    }

    /// Parses a leading `$x :=`, `$x =` or, in a range, `$k, $v :=`. Returns the names and whether
    /// the operator is `:=`.
    fn declarations(&mut self, in_range: bool) -> Result<(Vec<String>, bool), TemplateError> {
        let start_pos = self.pos;
        let mut names = Vec::new();
        loop {
            self.skip_spaces();
            let Some(Token::Variable(name)) = self.peek() else {
                break;
            };
            names.push(name.clone());
            self.skip();

            let declares = self.consume(&Token::Declare);
            if declares || self.consume(&Token::Assign) {
                if names.len() > 2 {
                    return Err(error("too many declarations"));
                }
                return Ok((names, declares));
            }
            if !self.consume(&Token::Comma) {
                break;
            }
            if !in_range {
                return Err(error("too many declarations"));
            }
        }

        // The tokens were no declaration, so rewind and let the caller parse them as a command.
        self.pos = start_pos;
        Ok((Vec::new(), false))
    }
}
