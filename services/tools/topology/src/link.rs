//! Implements `meridian link`, which limits, compresses, pauses and resumes the links between regions.
