//! Comparisons with bincode, and with `VecDeque`, whose numbers are read one by one.

use std::collections::{BTreeSet, VecDeque};

use bincode::config::standard;
use serde::de::DeserializeOwned;

use super::super::{Format, decode, encode, encode_any};
use super::*;

type Lists = (Vec<u8>, Option<Vec<f32>>, Vec<Vec<f64>>, Box<[u8]>, BTreeSet<u8>);
type Queues = (VecDeque<u8>, Option<VecDeque<f32>>, Vec<VecDeque<f64>>, VecDeque<u8>, BTreeSet<u8>);

/// Values are compared by these bytes, because of NaN.
fn reference(value: impl Serialize) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, standard()).unwrap()
}

fn decoded<T: Serialize + DeserializeOwned>(body: &[u8]) -> Option<Vec<u8>> {
    decode::<T>(body, false).ok().map(reference)
}

fn list<T, L: FromIterator<T>>(random: &mut fastrand::Rng, from_bits: fn(u64) -> T) -> L {
    let len = random.choice([0, 1, 2, 3, 15, 16, 31, 32, 33, 250, 251]).unwrap();
    (0..len).map(|_| from_bits(random.u64(..))).collect()
}

#[test]
#[ignore = "slow"]
fn lists_have_the_bytes_of_bincode_and_accept_the_same_bodies() {
    let mut accepted = 0;
    for seed in 0..300 {
        let random = &mut fastrand::Rng::with_seed(seed);
        let byte = |bits| bits as u8;
        let singles = Some(list(random, |bits| f32::from_bits(bits as u32)));
        let doubles = vec![list(random, f64::from_bits), list(random, f64::from_bits)];
        let value: Lists = (list(random, byte), singles, doubles, list(random, byte), list(random, byte));
        let mut body = Vec::new();
        encode(&value, &mut body).unwrap();
        assert_eq!(body, reference(&value), "seed {seed}");
        for _ in 0..20 {
            let by_bincode = bincode::serde::decode_from_slice::<Lists, _>(&body, standard());
            let expected = by_bincode.ok().map(|(value, _)| reference(value));
            assert_eq!(decoded::<Lists>(&body), expected, "seed {seed}");
            assert_eq!(decoded::<Queues>(&body), expected, "seed {seed}");
            accepted += usize::from(expected.is_some());
            let at = random.usize(..body.len()) >> random.u8(..8);
            body[at] = random.choice([0, 1, 250, 251, 252, 253, 255]).unwrap();
        }
    }
    assert!((1000..5000).contains(&accepted), "{accepted}");
}

#[test]
fn numbers_take_as_much_of_the_budget_as_other_elements() {
    fn max_units<T: Serialize + DeserializeOwned>(list: T) -> usize {
        let counts: Vec<usize> = (0..20_000).collect();
        counts.partition_point(|units| decode::<(T, Vec<()>)>(&reference((&list, units)), true).is_ok())
    }
    assert_eq!(max_units(vec![7u8; 100]), max_units(VecDeque::from([7u8; 100])));
    assert_eq!(max_units(vec![7f32; 100]), max_units(VecDeque::from([7f32; 100])));
}

#[test]
fn only_the_visitor_of_serde_is_bypassed() {
    struct Reversed;
    impl<'de> Visitor<'de> for Reversed {
        type Value = Vec<u8>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("bytes")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<Vec<u8>, A::Error> {
            let bytes = Vec::deserialize(de::value::SeqAccessDeserializer::new(elements))?;
            Ok(bytes.into_iter().rev().collect())
        }
    }
    struct Custom(Vec<u8>);
    impl<'de> Deserialize<'de> for Custom {
        fn deserialize<D: Deserializer<'de>>(format: D) -> Result<Self, D::Error> {
            format.deserialize_seq(Reversed).map(Self)
        }
    }
    assert_eq!(decode::<Custom>(&[2, 7, 8], true).unwrap().0, [8, 7]);
    assert!(is_standard(visitor_of::<Box<[f32]>>().unwrap(), TypeId::of::<Vec<f32>>()));
}

#[test]
fn wrong_length_or_other_type_of_the_reader_needs_a_named_body() {
    struct Announcing<'a>(std::slice::Iter<'a, u8>);
    impl<'a> Iterator for Announcing<'a> {
        type Item = &'a u8;

        fn next(&mut self) -> Option<&'a u8> {
            self.0.next()
        }

        fn size_hint(&self) -> (usize, Option<usize>) {
            (3, Some(3))
        }
    }
    fn announce<S: Serializer>(bytes: &[u8], format: S) -> Result<S::Ok, S::Error> {
        format.collect_seq(Announcing(bytes.iter()))
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Three(#[serde(serialize_with = "announce")] Vec<u8>);
    for (len, format) in [(3, Format::Compact), (0, Format::Named), (2, Format::Named), (4, Format::Named)] {
        assert_eq!(encode_any(&Three(vec![7; len]), &mut Vec::new(), encode), Ok(format), "{len}");
    }

    fn narrow<'de, D: Deserializer<'de>>(format: D) -> Result<Vec<u8>, D::Error> {
        Ok(Vec::<i64>::deserialize(format)?.into_iter().map(|number| number as u8).collect())
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Wide(#[serde(deserialize_with = "narrow")] Vec<u8>);
    encode_any(&Wide(Vec::new()), &mut Vec::new(), encode).unwrap();
    assert_eq!(encode_any(&Wide(vec![8; 5]), &mut Vec::new(), encode), Ok(Format::Named));
}
