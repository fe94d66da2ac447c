#include "textflag.h"

// func Value(value *byte)
TEXT ·Value(SB), NOSPLIT|NOFRAME, $0-8
	MOVD value+0(FP), R0
	PRFM (R0), PLDL1KEEP
	PRFM 64(R0), PLDL1KEEP
	PRFM 128(R0), PLDL1KEEP
	PRFM 192(R0), PLDL1KEEP
	PRFM 256(R0), PLDL1KEEP
	RET

// func Line(address unsafe.Pointer)
TEXT ·Line(SB), NOSPLIT|NOFRAME, $0-8
	MOVD address+0(FP), R0
	PRFM (R0), PLDL1KEEP
	RET
