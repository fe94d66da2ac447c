package rpc

import (
	"encoding/binary"
	"testing"
)

func TestBodyIsFullyAllocatedOnlyWhenAdmittedAndArriving(t *testing.T) {
	const size, frame = 1 << 20, 16 << 10
	for _, admitted := range []bool{false, true} {
		var u unaryBody
		u.admission.Store(&requestAdmission{receiving: admitted})
		u.add(binary.BigEndian.AppendUint32([]byte{0}, size), false, size)
		allocated := 0
		for arrived := frame; arrived <= size; arrived += frame {
			before := cap(u.buf)
			if u.add(make([]byte, frame), false, size); cap(u.buf) != before {
				allocated += cap(u.buf)
			}
			if cap(u.buf) > 16*arrived || !admitted && cap(u.buf) > 2*arrived {
				t.Fatalf("admitted %t: a buffer of %d for %d bytes", admitted, cap(u.buf), arrived)
			}
		}
		if len(u.buf) != size || admitted && allocated > size+size/8 {
			t.Errorf("admitted %t: %d bytes allocated for a message of %d", admitted, allocated, len(u.buf))
		}
	}
}
