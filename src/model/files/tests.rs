//! Tests of the list of trees and of the choice of holders.
