//! The parser: precedence climbing with limits for depth and number of nodes.
//!
//! The grammar is that of the CEL language definition with optional syntax and field names in backticks. Existing parser libraries
//! overflow the stack for a few hundred nested or chained operators, which a client could send; here that is an error.

mod lexer;
mod macros;

use skep_api::compiling;
use std::sync::Arc;

use crate::ast::{Call, Entry, Expr, Initializer, Issue, Issues, Kind, Literal, Source};
use crate::parser::lexer::{SpannedToken, Token, tokens};

use skep_object::names::CEL_RESERVED;

/// Maximum number of code points, as in upstream's compiler.
const MAX_CODE_POINTS: usize = 100_000;
/// Maximum height of the tree.
pub(crate) const MAX_DEPTH: u16 = 250;
/// Maximum nesting in the text: half of upstream's limit, so that a stack of 2 MiB suffices.
const MAX_NESTING: u16 = 125;
/// Maximum number of nodes, which macros can multiply.
const MAX_NODES: usize = 200_000;
/// The memory of a node with its entries in the tables of checker and plan.
const NODE_BYTES: usize = 256;

/// Binary operators: symbol, function, precedence.
const BINARY: &[(&str, &str, u8)] = &[
    ("<", "_<_", 3),
    ("<=", "_<=_", 3),
    (">", "_>_", 3),
    (">=", "_>=_", 3),
    ("==", "_==_", 3),
    ("!=", "_!=_", 3),
    ("in", "@in", 3),
    ("+", "_+_", 4),
    ("-", "_-_", 4),
    ("*", "_*_", 5),
    ("/", "_/_", 5),
    ("%", "_%_", 5),
];

/// The tokens that can start an operand, as errors list them.
const OPERANDS: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, \
     BYTES, IDENTIFIER}";

type Result<T> = std::result::Result<T, Issue>;

/// Parses an expression.
///
/// # Errors
/// Text that is no token and the first wrong token, with their positions, or that the text is too long or nested too deeply.
pub(crate) fn parse(text: &str) -> std::result::Result<(Expr, Source), Issues> {
    let mut source = Source { text: text.to_owned(), offsets: Vec::new() };
    let size = text.chars().count();
    if size > MAX_CODE_POINTS {
        let message =
            format!("expression code point size exceeds limit: size: {size}, limit {MAX_CODE_POINTS}");
        source.text.clear();
        return Err(Issues::new(&source, vec![Issue { offset: 0, message }]));
    }
    let (tokens, mut issues) = tokens(text);
    let mut parser = Parser { text, tokens, at: 0, depth: 0, nodes: Nodes { offsets: Vec::new() } };
    match parser.whole() {
        Ok(expr) if issues.is_empty() => {
            source.offsets = parser.nodes.offsets;
            return Ok((expr, source));
        }
        Ok(_) => {}
        Err(issue) => issues.push(issue),
    }
    Err(Issues::new(&source, issues))
}

/// Creates nodes and records their positions.
pub(crate) struct Nodes {
    offsets: Vec<u32>,
}

impl Nodes {
    /// Creates a node at an offset.
    pub(crate) fn make(&mut self, offset: usize, kind: Kind) -> Result<Expr> {
        let depth = 1 + max_child_depth(&kind);
        if depth > MAX_DEPTH {
            return Err(Issue {
                offset,
                message: format!("expression recursion limit exceeded: {MAX_DEPTH}"),
            });
        }
        if self.offsets.len() >= MAX_NODES {
            return Err(Issue {
                offset,
                message: format!("expression node count exceeds limit: {MAX_NODES}"),
            });
        }
        compiling::charge(NODE_BYTES).map_err(|why| Issue { offset, message: why.to_string() })?;
        self.offsets.push(offset as u32);
        Ok(Expr { id: self.offsets.len() - 1, depth, kind })
    }

    /// The offset of a node.
    pub(crate) fn offset(&self, expr: &Expr) -> usize {
        self.offsets.get(expr.id).copied().unwrap_or_default() as usize
    }

    /// A call of an operator or a global function.
    pub(crate) fn call(&mut self, offset: usize, function: &str, args: Vec<Expr>) -> Result<Expr> {
        self.make(offset, Kind::Call(Call { function: function.into(), target: None, args }))
    }
}

fn max_child_depth(kind: &Kind) -> u16 {
    match kind {
        Kind::Literal(_) | Kind::Ident(_) => 0,
        Kind::Select { operand, .. } => operand.depth,
        Kind::Call(call) => {
            call.args.iter().chain(call.target.as_deref()).map(|one| one.depth).max().unwrap_or(0)
        }
        Kind::List(list) => list.iter().map(|(one, _)| one.depth).max().unwrap_or(0),
        Kind::Map(entries) => entries.iter().map(|one| one.key.depth.max(one.value.depth)).max().unwrap_or(0),
        Kind::Struct { fields, .. } => fields.iter().map(|one| one.value.depth).max().unwrap_or(0),
        Kind::Fold(fold) => [&fold.range, &fold.init, &fold.condition, &fold.step, &fold.result]
            .map(|one| one.depth)
            .into_iter()
            .fold(0, u16::max),
    }
}

struct Parser<'t> {
    text: &'t str,
    tokens: Vec<SpannedToken>,
    at: usize,
    depth: u16,
    nodes: Nodes,
}

fn is_name(token: &Token) -> bool {
    matches!(token, Token::Ident(_) | Token::Quoted(_))
}

impl Parser<'_> {
    fn whole(&mut self) -> Result<Expr> {
        let expr = self.expr()?;
        self.expect_end()?;
        Ok(expr)
    }

    fn peek(&self) -> &Token {
        self.tokens.get(self.at).map_or(&Token::End, |placed| &placed.0)
    }

    fn offset(&self) -> usize {
        self.tokens.get(self.at).map_or(self.text.len(), |placed| placed.1)
    }

    fn take(&mut self) -> Token {
        let token = self.peek().clone();
        self.at += 1;
        token
    }

    fn eat(&mut self, symbol: &str) -> bool {
        let found = matches!(self.peek(), Token::Symbol(found) if *found == symbol);
        self.at += usize::from(found);
        found
    }

    fn unexpected<T>(&self, expecting: &str) -> Result<T> {
        self.refuse("mismatched", expecting)
    }

    fn refuse<T>(&self, how: &str, expecting: &str) -> Result<T> {
        let found = if *self.peek() == Token::End { "<EOF>".to_owned() } else { self.found(self.at) };
        let message = format!("Syntax error: {how} input '{found}' expecting {expecting}");
        Err(Issue { offset: self.offset(), message })
    }

    /// The text from a token up to the next one, as errors quote it.
    fn found(&self, first: usize) -> String {
        let start = self.tokens.get(first).map_or(self.text.len(), |placed| placed.1);
        let end = self.tokens.get(self.at).map_or(self.text.len(), |placed| placed.2);
        let text = self.text.get(start..end).unwrap_or("");
        text.replace('\n', "\\n").replace('\r', "\\r").replace('\t', "\\t")
    }

    /// Reports that no name follows the dot before the next token.
    fn missing_name<T>(&self) -> Result<T> {
        let found = self.found(self.at.saturating_sub(1));
        if matches!(found.as_str(), ".true" | ".false" | ".null") {
            return self.unexpected("IDENTIFIER");
        }
        let message = format!("Syntax error: no viable alternative at input '{found}'");
        Err(Issue { offset: self.offset(), message })
    }

    fn expect(&mut self, symbol: &str) -> Result<()> {
        if self.eat(symbol) {
            return Ok(());
        }
        let is = |token: &Token| matches!(token, Token::Symbol(found) if *found == symbol);
        self.missing_token(&format!("'{symbol}'"), is)
    }

    fn expect_end(&self) -> Result<()> {
        if *self.peek() == Token::End {
            return Ok(());
        }
        self.missing_token("<EOF>", |token| *token == Token::End)
    }

    /// Reports that a valid token is missing; if one comes next, that there is an extra token before it.
    fn missing_token<T>(&self, expecting: &str, is_it: impl Fn(&Token) -> bool) -> Result<T> {
        let follows = self.tokens.get(self.at + 1).is_some_and(|placed| is_it(&placed.0));
        self.refuse(if follows { "extraneous" } else { "mismatched" }, expecting)
    }

    fn expr(&mut self) -> Result<Expr> {
        if self.depth >= MAX_NESTING {
            let message = format!("expression recursion limit exceeded: {MAX_NESTING}");
            return Err(Issue { offset: self.offset(), message });
        }
        self.depth += 1;
        let result = self.ternary();
        self.depth -= 1;
        result
    }

    fn ternary(&mut self) -> Result<Expr> {
        let condition = self.disjunction()?;
        let offset = self.offset();
        if !self.eat("?") {
            return Ok(condition);
        }
        let yes = self.disjunction()?;
        self.expect(":")?;
        let no = self.expr()?;
        self.nodes.call(offset, "_?_:_", vec![condition, yes, no])
    }

    /// A chain of `||`.
    fn disjunction(&mut self) -> Result<Expr> {
        let first = self.conjunction()?;
        if *self.peek() == Token::Symbol("||") {
            self.chain(first, "||", "_||_", Self::conjunction)
        } else {
            Ok(first)
        }
    }

    /// A chain of `&&`.
    fn conjunction(&mut self) -> Result<Expr> {
        let first = self.binary(3)?;
        let operand = |parser: &mut Self| parser.binary(3);
        if *self.peek() == Token::Symbol("&&") { self.chain(first, "&&", "_&&_", operand) } else { Ok(first) }
    }

    /// Parses the rest of a chain into a balanced tree, so that long chains are not deep.
    fn chain(
        &mut self,
        first: Expr,
        symbol: &str,
        function: &str,
        operand: impl Fn(&mut Self) -> Result<Expr>,
    ) -> Result<Expr> {
        let mut terms = vec![first];
        let mut offsets = Vec::new();
        loop {
            let offset = self.offset();
            if !self.eat(symbol) {
                return self.balance(function, terms, &offsets);
            }
            offsets.push(offset);
            terms.push(operand(self)?);
        }
    }

    fn balance(&mut self, function: &str, mut terms: Vec<Expr>, offsets: &[usize]) -> Result<Expr> {
        if offsets.is_empty() {
            return terms.pop().map_or_else(|| self.unexpected("an expression"), Ok);
        }
        let middle = offsets.len() / 2;
        let right = terms.split_off(middle + 1);
        let left = self.balance(function, terms, &offsets[..middle])?;
        let right = self.balance(function, right, &offsets[middle + 1..])?;
        self.nodes.call(offsets[middle], function, vec![left, right])
    }

    fn binary(&mut self, min_precedence: u8) -> Result<Expr> {
        let mut left = self.unary()?;
        loop {
            let Token::Symbol(symbol) = *self.peek() else { return Ok(left) };
            let Some((_, function, precedence)) =
                BINARY.iter().find(|(one, _, precedence)| *one == symbol && *precedence >= min_precedence)
            else {
                return Ok(left);
            };
            let offset = self.offset();
            self.at += 1;
            let right = self.binary(precedence + 1)?;
            left = self.nodes.call(offset, function, vec![left, right])?;
        }
    }

    fn unary(&mut self) -> Result<Expr> {
        let offset = self.offset();
        for (symbol, function) in [("!", "!_"), ("-", "-_")] {
            let mut count = 0;
            while matches!(self.peek(), Token::Symbol(found) if *found == symbol) && !self.negative_number() {
                self.at += 1;
                count += 1;
            }
            if count > 0 {
                let operand = self.member()?;
                // An even number of operators cancels out.
                return if count % 2 == 0 {
                    Ok(operand)
                } else {
                    self.nodes.call(offset, function, vec![operand])
                };
            }
        }
        self.member()
    }

    /// Whether the next token is the minus of a negative number.
    fn negative_number(&self) -> bool {
        let number = |token: &Token| {
            matches!(token, Token::IntMinimum | Token::Literal(Literal::Int(_) | Literal::Double(_)))
        };
        *self.peek() == Token::Symbol("-")
            && self.tokens.get(self.at + 1).is_some_and(|placed| number(&placed.0))
    }

    fn member(&mut self) -> Result<Expr> {
        let mut operand = self.primary()?;
        while let Token::Symbol(symbol @ ("." | "[" | "{")) = *self.peek() {
            let offset = self.offset();
            operand = match symbol {
                "." => self.dotted(offset, operand)?,
                "[" => self.indexed(offset, operand)?,
                _ => match qualified(&operand) {
                    Some(name) => self.fields(offset, name.into())?,
                    None => return Ok(operand),
                },
            };
        }
        Ok(operand)
    }

    /// `.field`, `.?field` or `.function(arguments)` after an operand.
    fn dotted(&mut self, offset: usize, operand: Expr) -> Result<Expr> {
        self.at += 1;
        let optional = self.eat("?");
        let (field, quoted) = match self.take() {
            Token::Ident(name) => (name, false),
            Token::Quoted(name) => (name, true),
            _ => {
                self.at -= 1;
                return if optional {
                    self.missing_token("{IDENTIFIER, ESC_IDENTIFIER}", is_name)
                } else {
                    self.missing_name()
                };
            }
        };
        if optional {
            let name = self.nodes.make(offset, Kind::Literal(Literal::String(field)))?;
            return self.nodes.call(offset, "_?._", vec![operand, name]);
        }
        if !quoted && matches!(self.peek(), Token::Symbol("(")) {
            let open = self.offset();
            self.at += 1;
            let args = self.arguments()?;
            return macros::member(&mut self.nodes, open, operand, field, args);
        }
        self.nodes.make(offset, Kind::Select { operand: Box::new(operand), field, test: false })
    }

    /// `[index]` or `[?index]` after an operand.
    fn indexed(&mut self, offset: usize, operand: Expr) -> Result<Expr> {
        self.at += 1;
        let function = if self.eat("?") { "_[?_]" } else { "_[_]" };
        let index = self.expr()?;
        self.expect("]")?;
        self.nodes.call(offset, function, vec![operand, index])
    }

    fn arguments(&mut self) -> Result<Vec<Expr>> {
        let mut args = Vec::new();
        if self.eat(")") {
            return Ok(args);
        }
        loop {
            args.push(self.expr()?);
            if !self.eat(",") {
                self.expect(")")?;
                return Ok(args);
            }
        }
    }

    fn fields(&mut self, offset: usize, name: Arc<str>) -> Result<Expr> {
        self.at += 1;
        let mut fields = Vec::new();
        while !self.eat("}") {
            let optional = self.eat("?");
            let (Token::Ident(name) | Token::Quoted(name)) = self.take() else {
                self.at -= 1;
                if optional || !fields.is_empty() {
                    return self.missing_token("{IDENTIFIER, ESC_IDENTIFIER}", is_name);
                }
                let starts =
                    |token: &Token| is_name(token) || matches!(token, Token::Symbol("}" | "," | "?"));
                return self.missing_token("{'}', ',', '?', IDENTIFIER, ESC_IDENTIFIER}", starts);
            };
            self.expect(":")?;
            fields.push(Initializer { name, value: self.expr()?, optional });
            if !self.eat(",") {
                self.expect("}")?;
                break;
            }
        }
        self.nodes.make(offset, Kind::Struct { name, fields })
    }

    fn primary(&mut self) -> Result<Expr> {
        match *self.peek() {
            Token::Symbol("(") => {
                self.at += 1;
                let inner = self.expr()?;
                self.expect(")")?;
                Ok(inner)
            }
            Token::Symbol("[") => self.list(),
            Token::Symbol("{") => self.map(),
            _ => self.simple(),
        }
    }

    fn list(&mut self) -> Result<Expr> {
        let offset = self.offset();
        self.at += 1;
        let mut list = Vec::new();
        while !self.eat("]") {
            let optional = self.eat("?");
            list.push((self.expr()?, optional));
            if !self.eat(",") {
                self.expect("]")?;
                break;
            }
        }
        self.nodes.make(offset, Kind::List(list))
    }

    fn map(&mut self) -> Result<Expr> {
        let offset = self.offset();
        self.at += 1;
        let mut entries = Vec::new();
        while !self.eat("}") {
            let optional = self.eat("?");
            let key = self.expr()?;
            self.expect(":")?;
            let value = self.expr()?;
            entries.push(Entry { key, value, optional });
            if !self.eat(",") {
                self.expect("}")?;
                break;
            }
        }
        self.nodes.make(offset, Kind::Map(entries))
    }

    /// Literals, variables and calls of global functions.
    fn simple(&mut self) -> Result<Expr> {
        let offset = self.offset();
        if self.negative_number() {
            self.at += 1;
            let literal = match self.take() {
                Token::Literal(Literal::Int(number)) => Literal::Int(-number),
                Token::Literal(Literal::Double(number)) => Literal::Double(-number),
                _ => Literal::Int(i64::MIN),
            };
            return self.nodes.make(offset, Kind::Literal(literal));
        }
        // A leading dot refers to the root namespace, which is the only one.
        let rooted = self.eat(".");
        match self.take() {
            Token::Literal(literal) if !rooted => self.nodes.make(offset, Kind::Literal(literal)),
            Token::IntMinimum => Err(Issue { offset, message: "invalid int literal".to_owned() }),
            Token::Ident(name) => self.named(offset, name),
            _ => {
                self.at -= 1;
                if rooted { self.missing_name() } else { self.unexpected(OPERANDS) }
            }
        }
    }

    /// A variable or the call of a global function.
    fn named(&mut self, offset: usize, name: Arc<str>) -> Result<Expr> {
        if CEL_RESERVED.contains(&&*name) {
            return Err(Issue { offset, message: format!("reserved identifier: {name}") });
        }
        let open = self.offset();
        if self.eat("(") {
            let args = self.arguments()?;
            return macros::global(&mut self.nodes, open, name, args);
        }
        self.nodes.make(offset, Kind::Ident(name))
    }
}

/// The qualified name that a chain of selections forms.
pub(crate) fn qualified(expr: &Expr) -> Option<String> {
    match &expr.kind {
        Kind::Ident(name) => Some(name.to_string()),
        Kind::Select { operand, field, test: false } => Some(format!("{}.{field}", qualified(operand)?)),
        _ => None,
    }
}
