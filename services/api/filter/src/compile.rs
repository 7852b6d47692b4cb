//! Parses an expression, resolves its names, and checks the types that are known without an event.

use cel::common::ast::{CallExpr, EntryExpr, Expr, LiteralValue, SourceInfo, operators};
use cel::{Env, IdedExpr, ParseErrors};
use meridian_enforcement::EventPart;

use crate::error::FilterError;
use crate::expression::{BinaryOperator, Expression, Quantifier, UnaryOperator, Variable};
use crate::pattern::Pattern;
use crate::value::Value;

/// Limits nested brackets, and the length of a chain such as `a.b.c` or `a + b + c`.
const MAX_NESTING_DEPTH: u16 = 32;
const MAX_PATTERNS: usize = 16;
/// Error messages quote the expression.
const MAX_SYNTAX_FAULT_CHARS: usize = 200;

const VARIABLES: [(&str, Variable, Type); 8] = [
    ("key", Variable::Decoded(EventPart::Key), Type::Dynamic),
    ("value", Variable::Decoded(EventPart::Value), Type::Dynamic),
    ("headers", Variable::Headers, Type::Map),
    ("raw_key", Variable::Raw(EventPart::Key), Type::Text),
    ("raw_value", Variable::Raw(EventPart::Value), Type::Text),
    ("partition", Variable::Partition, Type::Number),
    ("offset", Variable::Offset, Type::Number),
    ("timestamp_ms", Variable::TimestampMs, Type::Number),
];
const CONVERSIONS: [(&str, Type); 6] = [
    ("int", Type::Number),
    ("uint", Type::Number),
    ("double", Type::Number),
    ("string", Type::Text),
    ("bytes", Type::Text),
    ("bool", Type::Bool),
];
const FUNCTION_LIST: &str = "has(a.b), size(a), int(a), uint(a), double(a), string(a), bytes(a), bool(a), a.contains(b), \
     a.startsWith(b), a.endsWith(b), a.matches(b), and a.all(x, b), exists, exists_one, filter or map";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Type {
    /// Depends on the event, or is null.
    Dynamic,
    Bool,
    Number,
    /// A string or bytes.
    Text,
    List,
    Map,
}

impl Type {
    fn name(self) -> &'static str {
        match self {
            Self::Dynamic => "any value",
            Self::Bool => "a boolean",
            Self::Number => "a number",
            Self::Text => "a string",
            Self::List => "a list",
            Self::Map => "a map",
        }
    }
}

const ANY: &[Type] = &[Type::Bool, Type::Number, Type::Text, Type::List, Type::Map];
const SCALAR: &[Type] = &[Type::Bool, Type::Number, Type::Text];
const CONTAINER: &[Type] = &[Type::List, Type::Map];

type Compiled = Result<(Expression, Type), FilterError>;

pub(crate) fn compile(source: &str) -> Result<Expression, FilterError> {
    // An empty environment has no macros, so they stay in the tree as calls.
    let parser = Env::default().parser().enable_optional_syntax(false).max_recursion_depth(MAX_NESTING_DEPTH);
    let (tree, source_info) =
        parser.parse_with_source_info(source).map_err(|errors| syntax_error(&errors))?;
    Compiler { source_info, locals: Vec::new(), pattern_count: 0 }.typed(&tree, &[Type::Bool])
}

fn syntax_error(errors: &ParseErrors) -> FilterError {
    let first = errors.errors.iter().find(|error| error.pos.0 > 0).or(errors.errors.first());
    let position = first.map(|error| (error.pos.0.unsigned_abs(), error.pos.1.unsigned_abs()));
    let is_too_deep = errors.errors.iter().any(|error| error.msg.to_lowercase().contains("recursion"));
    let fault = if is_too_deep {
        format!("the expression is nested more than {MAX_NESTING_DEPTH} levels deep; simplify it")
    } else {
        let message = first.map_or("", |error| &error.msg).replace("Syntax error", "syntax error");
        let fault = message.split(" expecting {").next().unwrap_or_default().replace("'<EOF>'", "at the end");
        let fault: String = fault.chars().take(MAX_SYNTAX_FAULT_CHARS).collect();
        format!(
            "{fault}; write conditions as in `headers.type == \"refund\" && (value.amount > 100 || !has(key.id))`"
        )
    };
    FilterError::Invalid { position: position.filter(|(line, _)| *line > 0), fault }
}

struct Compiler {
    source_info: SourceInfo,
    /// The variables of the enclosing macros, the outermost first.
    locals: Vec<String>,
    pattern_count: usize,
}

impl Compiler {
    fn error(&self, node: &IdedExpr, fault: impl Into<String>) -> FilterError {
        let start = self.source_info.offset_for(node.id).map(|(start, _)| start as usize);
        let before = start.and_then(|start| self.source_info.source.get(..start));
        let position = before.map(|before| {
            (before.matches('\n').count() + 1, before.chars().rev().take_while(|c| *c != '\n').count() + 1)
        });
        FilterError::Invalid { position, fault: fault.into() }
    }

    fn typed(&mut self, node: &IdedExpr, allowed: &[Type]) -> Result<Expression, FilterError> {
        Ok(self.checked(node, allowed)?.0)
    }

    /// Compiles a node that must have one of the `allowed` types.
    fn checked(&mut self, node: &IdedExpr, allowed: &[Type]) -> Compiled {
        let (expression, found) = self.node(node)?;
        if found == Type::Dynamic || allowed.contains(&found) {
            return Ok((expression, found));
        }
        let expected: Vec<&str> = allowed.iter().map(|allowed| allowed.name()).collect();
        Err(self.error(node, format!("expected {}, but this is {}", expected.join(" or "), found.name())))
    }

    fn node(&mut self, node: &IdedExpr) -> Compiled {
        match &node.expr {
            Expr::Literal(literal) => Ok((Expression::Literal(literal.clone()), literal_type(literal))),
            Expr::Ident(name) => self.variable(node, name),
            Expr::Select(select) => {
                let container = self.typed(&select.operand, &[Type::Map])?;
                Ok(index(container, string_literal(&select.field)))
            }
            Expr::Call(call) => self.call(node, call),
            Expr::List(list) => {
                let elements = list.elements.iter().map(|element| self.typed(element, ANY));
                Ok((Expression::List(elements.collect::<Result<_, _>>()?), Type::List))
            }
            Expr::Map(map) => {
                let mut entries = Vec::new();
                for entry in &map.entries {
                    if let EntryExpr::MapEntry(entry) = &entry.expr {
                        entries.push([self.typed(&entry.key, SCALAR)?, self.typed(&entry.value, ANY)?]);
                    }
                }
                Ok((Expression::Map(entries), Type::Map))
            }
            Expr::Struct(_) | Expr::Comprehension(_) | Expr::Unspecified => {
                Err(self.error(node, "a filter cannot create a message; compare its fields instead"))
            }
        }
    }

    fn variable(&self, node: &IdedExpr, name: &str) -> Compiled {
        if let Some(index) = self.locals.iter().rposition(|local| local == name) {
            return Ok((Expression::Local(index), Type::Dynamic));
        }
        if let Some((_, variable, found)) = VARIABLES.iter().find(|(known, ..)| *known == name) {
            return Ok((Expression::Variable(*variable), *found));
        }
        let known = VARIABLES.map(|(name, ..)| name).join(", ");
        let fault = format!(
            "unknown variable `{name}`; use one of {known}. Put text in quotes, and write a name with a hyphen as \
             headers[\"a-b\"]"
        );
        Err(self.error(node, fault))
    }

    fn call(&mut self, node: &IdedExpr, call: &CallExpr) -> Compiled {
        let (name, target) = (call.func_name.as_str(), call.target.as_deref());
        let symbol = name.trim_matches(['_', '@']);
        let binary = BinaryOperator::NAMES.iter().find(|(known, _)| *known == symbol).map(|entry| entry.1);
        let conversion = CONVERSIONS.iter().find(|(known, _)| *known == name);
        match (name, target, call.args.as_slice()) {
            (operators::LOGICAL_AND | operators::LOGICAL_OR, None, [left, right]) => {
                let quantifier =
                    if name == operators::LOGICAL_AND { Quantifier::All } else { Quantifier::Any };
                let operands = [self.typed(left, &[Type::Bool])?, self.typed(right, &[Type::Bool])?];
                Ok((Expression::Logic(quantifier, operands.into()), Type::Bool))
            }
            (operators::LOGICAL_NOT, None, [operand]) => {
                Ok((Expression::Not(self.typed(operand, &[Type::Bool])?.into()), Type::Bool))
            }
            (operators::CONDITIONAL, None, [condition, then, otherwise]) => {
                let condition = self.typed(condition, &[Type::Bool])?;
                let ((then, first), (otherwise, second)) = (self.node(then)?, self.node(otherwise)?);
                let found = if first == second { first } else { Type::Dynamic };
                Ok((Expression::Conditional([condition, then, otherwise].into()), found))
            }
            (operators::INDEX, None, [container, key]) => {
                Ok(index(self.typed(container, CONTAINER)?, self.typed(key, SCALAR)?))
            }
            (operators::NEGATE, None, [operand]) => {
                self.unary(UnaryOperator::Negate, operand, &[Type::Number], Type::Number)
            }
            ("has", None, [field]) => match self.node(field)?.0 {
                Expression::Header(name) => Ok((Expression::HasHeader(name), Type::Bool)),
                Expression::Index(operands) => Ok((Expression::Has(operands), Type::Bool)),
                _ => Err(self.error(field, "`has` needs a field or a header, as in has(value.amount)")),
            },
            ("size", None, [operand]) | ("size", Some(operand), []) => {
                self.unary(UnaryOperator::Size, operand, &[Type::Text, Type::List, Type::Map], Type::Number)
            }
            ("matches", None, [text, pattern]) | ("matches", Some(text), [pattern]) => {
                let text = self.typed(text, &[Type::Text])?;
                Ok((Expression::Matches(text.into(), self.pattern(pattern)?), Type::Bool))
            }
            ("all" | "exists" | "exists_one" | "filter" | "map", Some(range), [variable, body]) => {
                self.comprehension(name, range, variable, None, body)
            }
            ("map", Some(range), [variable, condition, body]) => {
                self.comprehension(name, range, variable, Some(condition), body)
            }
            (_, _, arguments) => match (binary, conversion, target, arguments) {
                (Some(operator), _, None, [left, right]) | (Some(operator), _, Some(left), [right])
                    if operator.is_string_method() == target.is_some() =>
                {
                    self.binary(node, operator, left, right)
                }
                (_, Some((function, found)), None, [operand]) => {
                    self.unary(UnaryOperator::Convert(function), operand, SCALAR, *found)
                }
                _ => {
                    let fault = format!("unknown function `{name}`, or wrong arguments; use {FUNCTION_LIST}");
                    Err(self.error(node, fault))
                }
            },
        }
    }

    fn unary(
        &mut self,
        operator: UnaryOperator,
        operand: &IdedExpr,
        allowed: &[Type],
        found: Type,
    ) -> Compiled {
        Ok((Expression::Unary(operator, self.typed(operand, allowed)?.into()), found))
    }

    fn binary(
        &mut self,
        node: &IdedExpr,
        operator: BinaryOperator,
        left: &IdedExpr,
        right: &IdedExpr,
    ) -> Compiled {
        use BinaryOperator as Op;
        let (allowed, result): (&[Type], _) = match operator {
            Op::Equal | Op::NotEqual | Op::In => (ANY, Some(Type::Bool)),
            Op::Less | Op::LessOrEqual | Op::Greater | Op::GreaterOrEqual => (SCALAR, Some(Type::Bool)),
            Op::Contains | Op::StartsWith | Op::EndsWith => (&[Type::Text], Some(Type::Bool)),
            Op::Subtract | Op::Multiply | Op::Divide | Op::Remainder => (&[Type::Number], Some(Type::Number)),
            Op::Add => (&[Type::Number, Type::Text, Type::List], None),
        };
        // Check the right operand first, so that `headers.trace-id` gets the error that explains hyphens.
        let (right, second) = self.checked(right, if operator == Op::In { CONTAINER } else { allowed })?;
        let (left, first) = self.checked(left, allowed)?;
        if operator != Op::In && first != second && first != Type::Dynamic && second != Type::Dynamic {
            let (name, first, second) = (operator.name(), first.name(), second.name());
            let fault = format!(
                "cannot apply `{name}` to {first} and {second}; convert one of them, as in int(headers.count)"
            );
            return Err(self.error(node, fault));
        }
        let found = result.unwrap_or(if first == Type::Dynamic { second } else { first });
        let comparison = header_comparison(operator, &left, &right);
        Ok((comparison.unwrap_or_else(|| Expression::Binary(operator, [left, right].into())), found))
    }

    fn pattern(&mut self, node: &IdedExpr) -> Result<Pattern, FilterError> {
        let Expr::Literal(LiteralValue::String(source)) = &node.expr else {
            return Err(self.error(node, "the regular expression of `matches` must be a string literal"));
        };
        self.pattern_count += 1;
        if self.pattern_count > MAX_PATTERNS {
            let fault =
                format!("a filter has at most {MAX_PATTERNS} regular expressions; join them with `|`");
            return Err(self.error(node, fault));
        }
        Pattern::compile(source.inner()).map_err(|fault| self.error(node, fault))
    }

    fn comprehension(
        &mut self,
        name: &str,
        range: &IdedExpr,
        variable: &IdedExpr,
        condition: Option<&IdedExpr>,
        body: &IdedExpr,
    ) -> Compiled {
        let Expr::Ident(variable_name) = &variable.expr else {
            let fault = format!("the first argument of `{name}` must be a name, as in {name}(x, x > 0)");
            return Err(self.error(variable, fault));
        };
        let (range, element) = (self.typed(range, CONTAINER)?, Expression::Local(self.locals.len()));
        self.locals.push(variable_name.clone());
        let condition = match condition {
            Some(condition) => self.typed(condition, &[Type::Bool])?,
            None => Expression::Literal(LiteralValue::Boolean(true.into())),
        };
        let body = self.typed(body, if name == "map" { ANY } else { &[Type::Bool] })?;
        self.locals.pop();
        Ok(match name {
            "all" => (Expression::Quantified(Quantifier::All, [range, body].into()), Type::Bool),
            "exists" => (Expression::Quantified(Quantifier::Any, [range, body].into()), Type::Bool),
            "map" => (Expression::Collect([range, condition, body].into()), Type::List),
            "filter" => (Expression::Collect([range, body, element].into()), Type::List),
            _ => {
                let matches = Expression::Collect([range, body, element].into());
                let count = Expression::Unary(UnaryOperator::Size, matches.into());
                let one = Expression::Literal(LiteralValue::Int(1_i64.into()));
                (Expression::Binary(BinaryOperator::Equal, [count, one].into()), Type::Bool)
            }
        })
    }
}

fn index(container: Expression, key: Expression) -> (Expression, Type) {
    match (container, key) {
        (Expression::Variable(Variable::Headers), Expression::Literal(LiteralValue::String(name))) => {
            (Expression::Header(name.into_inner()), Type::Text)
        }
        (container, key) => (Expression::Index([container, key].into()), Type::Dynamic),
    }
}

/// Returns the faster form of an operation, if it tests whether a header equals a literal or one of several.
fn header_comparison(operator: BinaryOperator, left: &Expression, right: &Expression) -> Option<Expression> {
    let (name, candidates) = match (operator, left, right) {
        (BinaryOperator::NotEqual, ..) => {
            return Some(Expression::Not(header_comparison(BinaryOperator::Equal, left, right)?.into()));
        }
        (BinaryOperator::In, Expression::Header(name), Expression::List(list)) => (name, list.as_slice()),
        (BinaryOperator::Equal, Expression::Header(name), other)
        | (BinaryOperator::Equal, other, Expression::Header(name)) => (name, std::slice::from_ref(other)),
        _ => return None,
    };
    let texts = candidates.iter().map(|candidate| match candidate {
        Expression::Literal(literal) => Value::from_literal(literal).as_bytes().map(<[u8]>::to_vec),
        _ => None,
    });
    Some(Expression::HeaderIn(name.clone(), texts.collect::<Option<_>>()?))
}

fn string_literal(text: &str) -> Expression {
    Expression::Literal(LiteralValue::String(text.to_owned().into()))
}

fn literal_type(literal: &LiteralValue) -> Type {
    match literal {
        LiteralValue::Boolean(_) => Type::Bool,
        LiteralValue::Int(_) | LiteralValue::UInt(_) | LiteralValue::Double(_) => Type::Number,
        LiteralValue::String(_) | LiteralValue::Bytes(_) => Type::Text,
        LiteralValue::Null => Type::Dynamic,
    }
}
