//! Evaluates an expression on one event.
//!
//! Logic has three values, as in SQL: a condition on something that is missing is neither true nor false. A failure is
//! ignored only if the result does not depend on it.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use meridian_batch::BorrowedRecord;
use meridian_enforcement::EventPart;
use meridian_schema::JsonVariants;
use meridian_types::Partition;

use crate::cost::CostMeter;
use crate::error::{EvaluationError, NoValue};
use crate::expression::{BinaryOperator, Expression, Quantifier, Variable};
use crate::json;
use crate::operators::{apply_binary, apply_unary, are_equal, find_element};
use crate::schema_decoder::{DecodeError, DecodeFault, SchemaDecodeResult, stored_part};
use crate::value::{MapEntry, Value};

/// The cost of a failure, whose message is formatted even if it is then ignored.
const FAILURE_COST: u64 = 8;

/// An event to evaluate a filter on.
#[derive(Clone, Copy)]
pub struct FilterInput<'a> {
    pub record: &'a BorrowedRecord<'a>,
    pub partition: Partition,
    /// Called at most once for each part, and only if the result depends on it.
    pub decode_with_schema: &'a dyn Fn(EventPart) -> SchemaDecodeResult,
}

pub(crate) struct Evaluator<'a> {
    input: FilterInput<'a>,
    /// The results of `decode_with_schema` for the key and the value, from which values borrow.
    decoded_parts: &'a [OnceCell<SchemaDecodeResult>; 2],
    parsed_parts: [Option<Value<'a>>; 2],
    locals: Vec<Value<'a>>,
    pub meter: CostMeter,
}

impl<'a> Evaluator<'a> {
    pub fn new(
        input: FilterInput<'a>,
        decoded_parts: &'a [OnceCell<SchemaDecodeResult>; 2],
        cost_limit: u64,
    ) -> Self {
        let meter = CostMeter::new(cost_limit);
        Self { input, decoded_parts, parsed_parts: [None, None], locals: Vec::new(), meter }
    }

    /// Returns whether `condition` is certain to equal `expected`.
    pub fn is(&mut self, condition: &'a Expression, expected: bool) -> Result<bool, EvaluationError> {
        self.meter.charge(1)?;
        let result = match condition {
            Expression::Not(operand) => return self.is(operand, !expected),
            Expression::Logic(quantifier, operands) => {
                return self.quantify(*quantifier, expected, operands.iter(), |evaluator, operand| {
                    evaluator.is(operand, expected)
                });
            }
            Expression::Quantified(quantifier, operands) => {
                self.quantify_range(*quantifier, expected, operands)
            }
            Expression::HeaderIn(name, candidates) => {
                self.is_header_in(name, candidates).map(|value| value == expected)
            }
            _ => self.boolean(condition).map(|value| value == expected),
        };
        match result {
            Ok(result) => Ok(result),
            Err(NoValue::Missing) => Ok(false),
            Err(NoValue::Failed(error)) => self.meter.charge(FAILURE_COST).and(Err(error)),
        }
    }

    /// Returns whether a conjunction or disjunction is certain to equal `expected`, given that `test` for its operands.
    fn quantify<T>(
        &mut self,
        quantifier: Quantifier,
        expected: bool,
        operands: impl Iterator<Item = T>,
        mut test: impl FnMut(&mut Self, T) -> Result<bool, EvaluationError>,
    ) -> Result<bool, EvaluationError> {
        let needs_all = (quantifier == Quantifier::All) == expected;
        let mut result = Ok(needs_all);
        for operand in operands {
            match test(self, operand) {
                Ok(passed) if passed != needs_all => return Ok(passed),
                Err(EvaluationError::CostLimit) => return Err(EvaluationError::CostLimit),
                outcome => result = result.and(outcome),
            }
        }
        result
    }

    fn quantify_range(
        &mut self,
        quantifier: Quantifier,
        expected: bool,
        [range, condition]: &'a [Expression; 2],
    ) -> Result<bool, NoValue> {
        let range = self.value(range)?;
        Ok(self.quantify(quantifier, expected, elements(&range)?, |evaluator, element| {
            evaluator.with_local(element, |evaluator| evaluator.is(condition, expected))
        })?)
    }

    fn with_local<T, E: From<EvaluationError>>(
        &mut self,
        element: &Value<'a>,
        body: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        self.locals.push(json::open(element, &mut self.meter)?);
        let result = body(self);
        self.locals.pop();
        result
    }

    fn boolean(&mut self, expression: &'a Expression) -> Result<bool, NoValue> {
        match self.value(expression)? {
            Value::Bool(value) => Ok(value),
            Value::Null => Err(NoValue::Missing),
            other => Err(NoValue::invalid(format!("expected a boolean, but found {}", other.type_name()))),
        }
    }

    fn value(&mut self, expression: &'a Expression) -> Result<Value<'a>, NoValue> {
        let value = match expression {
            Expression::Literal(literal) => Value::from_literal(literal),
            Expression::Variable(variable) => self.variable(*variable)?,
            Expression::Local(index) => self.locals[*index].clone(),
            Expression::Header(name) => Value::from_stored(self.header(name)?.ok_or(NoValue::Missing)?.1),
            Expression::HasHeader(name) => Value::Bool(self.header(name)?.is_some()),
            Expression::HeaderIn(name, candidates) => Value::Bool(self.is_header_in(name, candidates)?),
            Expression::List(elements) => self.list(elements)?,
            Expression::Map(entries) => self.map(entries)?,
            Expression::Index(operands) => {
                let (container, key) = (self.value(&operands[0])?, self.value(&operands[1])?);
                json::open(find_element(&container, &key, &mut self.meter)?, &mut self.meter)?
            }
            Expression::Has(operands) => match self.require_element(operands) {
                Err(NoValue::Missing) => Value::Bool(false),
                result => result.map(|()| Value::Bool(true))?,
            },
            Expression::Not(_) | Expression::Logic(..) | Expression::Quantified(..) => {
                match self.is(expression, true) {
                    Ok(true) => Value::Bool(true),
                    _ if self.is(expression, false)? => Value::Bool(false),
                    is_true => return Err(is_true.map_or_else(NoValue::Failed, |_| NoValue::Missing)),
                }
            }
            Expression::Conditional(operands) => {
                let branch = if self.boolean(&operands[0])? { &operands[1] } else { &operands[2] };
                self.value(branch)?
            }
            Expression::Unary(operator, operand) => {
                apply_unary(*operator, self.value(operand)?, &mut self.meter)?
            }
            Expression::Binary(operator, operands) => self.binary(*operator, operands)?,
            Expression::Matches(text, pattern) => match self.value(text)?.spelled(true) {
                Value::String(text) => {
                    self.meter.charge(pattern.cost(&text))?;
                    Value::Bool(pattern.is_match(&text))
                }
                Value::Null => return Err(NoValue::Missing),
                other => {
                    return Err(NoValue::invalid(format!("cannot apply `matches` to {}", other.type_name())));
                }
            },
            Expression::Collect(operands) => self.collect(operands)?,
        };
        self.meter.charge_bytes(value.scalar_bytes())?;
        Ok(value)
    }

    fn require_element(&mut self, [container, key]: &'a [Expression; 2]) -> Result<(), NoValue> {
        let (container, key) = (self.value(container)?, self.value(key)?);
        find_element(&container, &key, &mut self.meter).map(|_| ())
    }

    fn binary(
        &mut self,
        operator: BinaryOperator,
        [left, right]: &'a [Expression; 2],
    ) -> Result<Value<'a>, NoValue> {
        let left = self.value(left)?;
        // Avoid building the list for each event.
        if let (BinaryOperator::In, Expression::List(candidates)) = (operator, right)
            && candidates.iter().all(|candidate| matches!(candidate, Expression::Literal(_)))
        {
            self.meter.charge(candidates.len() as u64)?;
            for candidate in candidates {
                if are_equal(&left, &self.value(candidate)?, &mut self.meter)? {
                    return Ok(Value::Bool(true));
                }
            }
            return Ok(Value::Bool(false));
        }
        apply_binary(operator, left, self.value(right)?, &mut self.meter)
    }

    fn list(&mut self, elements: &'a [Expression]) -> Result<Value<'a>, NoValue> {
        self.meter.charge_elements(elements.len())?;
        elements.iter().map(|element| self.value(element)).collect::<Result<_, _>>().map(Value::List)
    }

    fn map(&mut self, entries: &'a [[Expression; 2]]) -> Result<Value<'a>, NoValue> {
        self.meter.charge_elements(entries.len())?;
        let entries = entries.iter().map(|[key, value]| match self.value(key)? {
            // Looking up such a key would recurse without limit.
            Value::List(_) | Value::Map(_) => {
                Err(NoValue::invalid("the key of a map cannot be a list or a map"))
            }
            key => Ok(MapEntry { key, alias: None, value: self.value(value)? }),
        });
        entries.collect::<Result<_, _>>().map(Value::Map)
    }

    fn collect(&mut self, [range, condition, result]: &'a [Expression; 3]) -> Result<Value<'a>, NoValue> {
        let (range, mut results) = (self.value(range)?, Vec::new());
        for element in elements(&range)? {
            self.with_local(element, |evaluator| -> Result<(), NoValue> {
                if evaluator.is(condition, true)? {
                    evaluator.meter.charge_elements(1)?;
                    results.push(evaluator.value(result)?);
                }
                Ok(())
            })?;
        }
        Ok(Value::List(results.into()))
    }

    fn is_header_in(&mut self, name: &str, candidates: &[Vec<u8>]) -> Result<bool, NoValue> {
        let (_, value) = self.header(name)?.ok_or(NoValue::Missing)?;
        for candidate in candidates {
            self.meter.charge_bytes(candidate.len())?;
            if *value == Some(candidate.as_slice()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the last header with this name.
    fn header(&mut self, name: &str) -> Result<Option<&'a StoredHeader<'a>>, EvaluationError> {
        let headers = self.input.record.headers;
        self.meter.charge_bytes(headers.len() * name.len().max(4))?;
        Ok(headers.iter().rfind(|header| header.0 == name))
    }

    fn variable(&mut self, variable: Variable) -> Result<Value<'a>, EvaluationError> {
        let record = self.input.record;
        Ok(match variable {
            Variable::Partition => Value::Int(self.input.partition.0.into()),
            Variable::Offset => Value::Int(record.offset.0.cast_signed()),
            Variable::TimestampMs => Value::Int(record.timestamp.0.cast_signed()),
            Variable::Raw(part) => {
                stored_part(record, part).map_or(Value::Null, |data| Value::Bytes(data.into()))
            }
            Variable::Decoded(part) => match &self.parsed_parts[part as usize] {
                Some(value) => value.clone(),
                None => {
                    let value = self.decode(part)?;
                    self.parsed_parts[part as usize].insert(value).clone()
                }
            },
            Variable::Headers => {
                let header_bytes =
                    record.headers.iter().map(|(name, value)| name.len() + value.map_or(0, <[u8]>::len));
                self.meter.charge_bytes(header_bytes.sum())?;
                self.meter.charge_elements(record.headers.len())?;
                let mut last_values = BTreeMap::new();
                last_values.extend(record.headers.iter().copied());
                let entries = last_values.into_iter().map(|(name, value): StoredHeader<'a>| MapEntry {
                    key: Value::String(name.into()),
                    alias: None,
                    value: Value::from_stored(value),
                });
                Value::Map(entries.collect())
            }
        })
    }

    fn decode(&mut self, part: EventPart) -> Result<Value<'a>, EvaluationError> {
        let Some(data) = stored_part(self.input.record, part) else { return Ok(Value::Null) };
        let (decoded_parts, error) = (self.decoded_parts, |fault| DecodeError { part, fault });
        match decoded_parts[part as usize].get_or_init(|| (self.input.decode_with_schema)(part)) {
            Ok(Some(variants)) => return json::open(&unparsed(variants), &mut self.meter),
            Ok(None) => {}
            Err(fault) => return Err(error(*fault).into()),
        }
        self.meter.charge_bytes(data.len() / 4)?;
        match (part, str::from_utf8(data)) {
            (EventPart::Key, Ok(text)) => Ok(Value::String(text.into())),
            (EventPart::Key, Err(_)) => Ok(Value::Bytes(data.into())),
            (EventPart::Value, Ok("")) => Ok(Value::Null),
            (EventPart::Value, Ok(text)) => {
                let json = text.strip_prefix('\u{feff}').unwrap_or(text).trim_ascii();
                Ok(json::parse(json, None, &mut self.meter)?.unwrap_or(Value::String(text.into())))
            }
            (EventPart::Value, Err(_)) => Err(error(DecodeFault::Binary).into()),
        }
    }
}

type StoredHeader<'a> = (&'a str, Option<&'a [u8]>);

/// Picks the two forms of a decoded payload that have no union tags and omit no defaults, if it has them.
fn unparsed(variants: &JsonVariants) -> Value<'_> {
    let mut forms = variants.spellings.iter().rev().chain([&variants.displayed]).map(String::as_str);
    Value::Json(forms.next().unwrap_or_default(), forms.next())
}

/// Iterates over the elements of a list, or the keys of a map.
fn elements<'v, 'a>(range: &'v Value<'a>) -> Result<impl Iterator<Item = &'v Value<'a>>, NoValue> {
    let (list, map): (&[Value<'a>], &[MapEntry<'a>]) = match range {
        Value::List(list) => (list, &[]),
        Value::Map(map) => (&[], map),
        Value::Null => return Err(NoValue::Missing),
        other => return Err(NoValue::invalid(format!("cannot iterate over {}", other.type_name()))),
    };
    Ok(list.iter().chain(map.iter().map(|entry| &entry.key)))
}
