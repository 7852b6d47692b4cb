//! Applies operators and functions to values. The caller has charged for the bytes of the operands.
//!
//! Unlike in standard CEL, a null operand counts as missing, arithmetic may mix integers and doubles, and strings and
//! bytes are compared by their contents.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::LazyLock;

use cel::common::types::{CelBool, CelBytes, CelDouble, CelInt, CelString, CelUInt};
use cel::common::value::{CowVal, Val};
use cel::{Env, ExecutionError};

use crate::cost::CostMeter;
use crate::error::{EvaluationError, NoValue};
use crate::expression::{BinaryOperator, UnaryOperator};
use crate::json::open;
use crate::value::{MapEntry, Value};

/// Limits the recursion of comparing nested lists and maps.
const MAX_COMPARISON_DEPTH: usize = 64;
/// The cost of an operation that the library performs, which allocates its operands and result.
const LIBRARY_CALL_COST: u64 = 8;

static STANDARD_LIBRARY: LazyLock<Env> = LazyLock::new(Env::stdlib);

pub(crate) fn apply_unary<'a>(
    operator: UnaryOperator,
    operand: Value<'a>,
    meter: &mut CostMeter,
) -> Result<Value<'a>, NoValue> {
    let as_text = matches!(operator, UnaryOperator::Size | UnaryOperator::Convert("string" | "bytes"));
    let operand = operand.spelled(as_text);
    let (name, result) = match (operator, &operand) {
        (_, Value::Null) => return Err(NoValue::Missing),
        (UnaryOperator::Size, Value::String(text)) => return Ok(Value::Int(text.chars().count() as i64)),
        (UnaryOperator::Size, Value::Bytes(bytes)) => return Ok(Value::Int(bytes.len() as i64)),
        (UnaryOperator::Size, Value::List(list)) => return Ok(Value::Int(list.len() as i64)),
        (UnaryOperator::Size, Value::Map(map)) => return Ok(Value::Int(map.len() as i64)),
        (UnaryOperator::Size, _) => ("size", None),
        (UnaryOperator::Negate, _) => {
            let negated = to_library(&operand).and_then(|operand| {
                let negated = operand.as_negator()?.negate().ok()?;
                from_library(&*negated)
            });
            ("-", negated)
        }
        (UnaryOperator::Convert(name), _) => {
            let arguments: Vec<_> = to_library(&operand).into_iter().collect();
            let function = STANDARD_LIBRARY.find_overload(name, &arguments);
            (name, function.and_then(|function| from_library(&*function(arguments).ok()?)))
        }
    };
    meter.charge(LIBRARY_CALL_COST)?;
    result.ok_or_else(|| {
        NoValue::invalid(format!("cannot apply `{name}` to an operand that is {}", operand.type_name()))
    })
}

pub(crate) fn apply_binary<'a>(
    operator: BinaryOperator,
    left: Value<'a>,
    right: Value<'a>,
    meter: &mut CostMeter,
) -> Result<Value<'a>, NoValue> {
    use BinaryOperator as Op;
    match (operator, &right) {
        (Op::Equal, _) => return Ok(Value::Bool(are_equal(&left, &right, meter)?)),
        (Op::NotEqual, _) => return Ok(Value::Bool(!are_equal(&left, &right, meter)?)),
        (Op::In, Value::Map(map)) => return Ok(Value::Bool(find_entry(map, &left, meter)?.is_some())),
        (Op::In, Value::List(list)) => {
            for element in list.iter() {
                if are_equal(&left, element, meter)? {
                    return Ok(Value::Bool(true));
                }
            }
            return Ok(Value::Bool(false));
        }
        _ => {}
    }
    let as_text = operator.is_string_method() || left.as_bytes().is_some() || right.as_bytes().is_some();
    let (left, right) = (left.spelled(as_text), right.spelled(as_text));
    let ordered =
        |test: fn(Ordering) -> bool| compare(&left, &right).map(|order| Value::Bool(order.is_some_and(test)));
    let texts = left.as_bytes().zip(right.as_bytes());
    let result = match (operator, &left, &right) {
        (_, Value::Null, _) | (_, _, Value::Null) => return Err(NoValue::Missing),
        (Op::Less, ..) => ordered(Ordering::is_lt),
        (Op::LessOrEqual, ..) => ordered(Ordering::is_le),
        (Op::Greater, ..) => ordered(Ordering::is_gt),
        (Op::GreaterOrEqual, ..) => ordered(Ordering::is_ge),
        (Op::StartsWith, ..) => texts.map(|(text, prefix)| Value::Bool(text.starts_with(prefix))),
        (Op::EndsWith, ..) => texts.map(|(text, suffix)| Value::Bool(text.ends_with(suffix))),
        (Op::Contains, _, Value::String(part)) => {
            texts.map(|(text, _)| Value::Bool(String::from_utf8_lossy(text).contains(&**part)))
        }
        (Op::Add, Value::List(first), Value::List(second)) => {
            meter.charge_elements(first.len() + second.len())?;
            meter.charge_bytes(first.iter().chain(second.iter()).map(Value::scalar_bytes).sum())?;
            Some(Value::List(first.iter().chain(second.iter()).cloned().collect()))
        }
        (Op::Add | Op::Subtract | Op::Multiply | Op::Divide | Op::Remainder, ..) => {
            meter.charge(LIBRARY_CALL_COST)?;
            calculate(operator, &left, &right)?
        }
        (Op::Equal | Op::NotEqual | Op::In | Op::Contains, ..) => None,
    };
    result.ok_or_else(|| {
        let (name, left, right) = (operator.name(), left.type_name(), right.type_name());
        NoValue::invalid(format!("cannot apply `{name}` to {left} and {right}"))
    })
}

/// Returns the element of a list or a map, which may be unparsed.
pub(crate) fn find_element<'v, 'a>(
    container: &'v Value<'a>,
    key: &Value<'a>,
    meter: &mut CostMeter,
) -> Result<&'v Value<'a>, NoValue> {
    let element = match (container, key) {
        (Value::Null, _) | (_, Value::Null) => None,
        (Value::Map(map), _) => find_entry(map, key, meter)?,
        (Value::List(list), Value::Int(index)) => {
            usize::try_from(*index).ok().and_then(|index| list.get(index))
        }
        (Value::List(list), Value::UInt(index)) => {
            usize::try_from(*index).ok().and_then(|index| list.get(index))
        }
        (Value::String(_) | Value::Bytes(_), _) => {
            return Err(NoValue::invalid("cannot select a field of text that is not a JSON object"));
        }
        _ => {
            let (container, key) = (container.type_name(), key.type_name());
            return Err(NoValue::invalid(format!("cannot select from {container} with {key}")));
        }
    };
    element.ok_or(NoValue::Missing)
}

fn find_entry<'v, 'a>(
    map: &'v [MapEntry<'a>],
    key: &Value<'a>,
    meter: &mut CostMeter,
) -> Result<Option<&'v Value<'a>>, EvaluationError> {
    for entry in map.iter().rev() {
        let is_alias = entry.alias.as_ref().is_some_and(|alias| key.as_bytes() == Some(alias.as_bytes()));
        if are_equal(&entry.key, key, meter)? || is_alias {
            return Ok(Some(&entry.value));
        }
    }
    Ok(None)
}

/// Values of different types are unequal, except for numbers, and for strings and bytes.
pub(crate) fn are_equal<'a>(
    left: &Value<'a>,
    right: &Value<'a>,
    meter: &mut CostMeter,
) -> Result<bool, EvaluationError> {
    are_equal_at(left, right, 0, meter)
}

fn are_equal_at<'a>(
    left: &Value<'a>,
    right: &Value<'a>,
    depth: usize,
    meter: &mut CostMeter,
) -> Result<bool, EvaluationError> {
    if let Some((left, right)) = left.as_bytes().zip(right.as_bytes()) {
        meter.charge_bytes(left.len().min(right.len()))?;
        return Ok(left == right);
    }
    meter.charge(1)?;
    if depth > MAX_COMPARISON_DEPTH {
        let message =
            format!("cannot compare values that are nested more than {MAX_COMPARISON_DEPTH} levels deep");
        return Err(EvaluationError::Operation(message));
    }
    match (left, right) {
        (json @ Value::Json(..), other) | (other, json @ Value::Json(..)) => {
            are_equal_at(&open(json, meter)?, other, depth, meter)
        }
        (Value::Spellings(spellings), other) | (other, Value::Spellings(spellings)) => {
            Ok(are_equal_at(&spellings[0], other, depth, meter)?
                || are_equal_at(&spellings[1], other, depth, meter)?)
        }
        (Value::Null, Value::Null) => Ok(true),
        (Value::List(left), Value::List(right)) if left.len() == right.len() => {
            for (left, right) in left.iter().zip(right.iter()) {
                if !are_equal_at(left, right, depth + 1, meter)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        (Value::Map(left), Value::Map(right)) if left.len() == right.len() => {
            for entry in left.iter() {
                match find_entry(right, &entry.key, meter)? {
                    Some(other) if are_equal_at(&entry.value, other, depth + 1, meter)? => {}
                    _ => return Ok(false),
                }
            }
            Ok(true)
        }
        _ => Ok(compare(left, right) == Some(Some(Ordering::Equal))),
    }
}

/// Returns `None` if the types have no order, and `Some(None)` if a number is NaN.
fn compare(left: &Value<'_>, right: &Value<'_>) -> Option<Option<Ordering>> {
    match (left, right) {
        (Value::Int(left), Value::Int(right)) => Some(Some(left.cmp(right))),
        (Value::Bool(left), Value::Bool(right)) => Some(Some(left.cmp(right))),
        _ if left.as_double().is_some() && right.as_double().is_some() => {
            let (left, right) = (to_library(left)?, to_library(right)?);
            Some(left.as_comparer()?.compare(&*right).ok())
        }
        _ => Some(Some(left.as_bytes()?.cmp(right.as_bytes()?))),
    }
}

/// Returns `None` if the operator does not apply to the types.
fn calculate(
    operator: BinaryOperator,
    left: &Value<'_>,
    right: &Value<'_>,
) -> Result<Option<Value<'static>>, NoValue> {
    let has_double = matches!(left, Value::Double(_)) || matches!(right, Value::Double(_));
    let doubles = left.as_double().zip(right.as_double()).filter(|_| has_double);
    let doubles = doubles.map(|(left, right)| (Value::Double(left), Value::Double(right)));
    let (left, right) = doubles.as_ref().map_or((left, right), |(left, right)| (left, right));
    let Some((left, right)) = to_library(left).zip(to_library(right)) else { return Ok(None) };
    let result = match operator {
        BinaryOperator::Add => left.as_adder().map(|left| left.add(&*right)),
        BinaryOperator::Subtract => left.as_subtractor().map(|left| left.sub(&*right)),
        BinaryOperator::Multiply => left.as_multiplier().map(|left| left.mul(&*right)),
        BinaryOperator::Divide => left.as_divider().map(|left| left.div(&*right)),
        _ => left.as_modder().map(|left| left.modulo(&*right)),
    };
    match result {
        Some(Ok(result)) => Ok(from_library(&*result)),
        Some(Err(ExecutionError::DivisionByZero(_) | ExecutionError::RemainderByZero(_))) => {
            Err(NoValue::invalid("division by zero"))
        }
        Some(Err(ExecutionError::Overflow(..))) => {
            Err(NoValue::invalid(format!("the result of `{}` does not fit in 64 bits", operator.name())))
        }
        Some(Err(_)) | None => Ok(None),
    }
}

fn to_library<'v>(scalar: &'v Value<'_>) -> Option<CowVal<'v, 'v>> {
    Some(match scalar {
        Value::Bool(value) => CowVal::owned(CelBool::from(*value)),
        Value::Int(value) => CowVal::owned(CelInt::from(*value)),
        Value::UInt(value) => CowVal::owned(CelUInt::from(*value)),
        Value::Double(value) => CowVal::owned(CelDouble::from(*value)),
        Value::String(value) => CowVal::owned(CelString::from(&**value)),
        Value::Bytes(value) => CowVal::owned(CelBytes::from(&**value)),
        _ => return None,
    })
}

fn from_library<'v>(scalar: &(dyn Val + 'v)) -> Option<Value<'static>> {
    let int = || scalar.downcast_ref::<CelInt>().map(|value| Value::Int(*value.inner()));
    let uint = || scalar.downcast_ref::<CelUInt>().map(|value| Value::UInt(*value.inner()));
    let double = || scalar.downcast_ref::<CelDouble>().map(|value| Value::Double(*value.inner()));
    let boolean = || scalar.downcast_ref::<CelBool>().map(|value| Value::Bool(*value.inner()));
    let string = || scalar.downcast_ref::<CelString<'v>>().map(|value| Cow::Owned(value.inner().to_owned()));
    let bytes = || scalar.downcast_ref::<CelBytes<'v>>().map(|value| Cow::Owned(value.inner().to_vec()));
    let number = int().or_else(double).or_else(uint);
    number.or_else(boolean).or_else(|| string().map(Value::String)).or_else(|| bytes().map(Value::Bytes))
}
