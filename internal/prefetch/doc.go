// Package prefetch has the processor fetch from memory what is needed soon, so that the waits overlap.
package prefetch
